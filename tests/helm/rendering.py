"""Renders the chart with values."""

from functools import cache
from pathlib import Path

import yaml
from helm_python import Chart

CHART = Path(__file__).parents[2] / "helm" / "ritornello"
RELEASE = "ritornello"
NAMESPACE = "work"
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # libyaml is ten times as fast


@cache
def _chart() -> Chart:
    return Chart.load(CHART)


def render_texts(values=None, *, name=RELEASE, namespace=NAMESPACE):
    """The rendered text of each template, by file name."""
    texts = _chart().render(values or {}, name=name, namespace=namespace)
    return {path.partition("templates/")[2]: text for path, text in texts.items()}


def render(values=None, *, name=RELEASE, namespace=NAMESPACE):
    """All rendered manifests."""
    texts = render_texts(values, name=name, namespace=namespace)
    del texts["NOTES.txt"]
    return [one for text in texts.values() for one in yaml.load_all(text, _LOADER) if one]


def of_kind(manifests, kind):
    return [one for one in manifests if one["kind"] == kind]


def only(manifests, kind):
    """The only manifest of its kind."""
    [found] = of_kind(manifests, kind)
    return found


def read_texts(manifests):
    """The content of ConfigMaps, by their names and keys."""
    return {
        (one["metadata"]["name"], key): text
        for one in of_kind(manifests, "ConfigMap")
        for key, text in one["data"].items()
    }
