"""Parses the answer of `/metrics`."""

from dataclasses import dataclass

from prometheus_client.metrics_core import Metric
from prometheus_client.parser import text_string_to_metric_families

from ritornello_api.telemetry.metrics import PREFIX

Labels = frozenset[tuple[str, str]]


@dataclass(frozen=True)
class Scrape:
    """The metrics of one moment."""

    text: str
    families: dict[str, Metric]
    samples: dict[tuple[str, Labels], float]

    def value(self, name: str, **labels: str) -> float:
        """The value with these labels, or 0 if there is none."""
        return self.samples.get((PREFIX + name, frozenset(labels.items())), 0.0)


def parsed(text: str) -> Scrape:
    families = {one.name: one for one in text_string_to_metric_families(text)}
    samples = {
        (one.name, frozenset(one.labels.items())): one.value
        for family in families.values()
        for one in family.samples
    }
    return Scrape(text, families, samples)
