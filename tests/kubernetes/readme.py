"""Runs the commands of the chart's README and `docs/kubernetes/`, in the working directory."""

import os
import re
from itertools import groupby
from pathlib import Path

import yaml

from tests.kubernetes.shell import ROOT, inside, outside

_PAGES = (ROOT / "helm/ritornello/README.md", *sorted((ROOT / "docs/kubernetes").glob("*.md")))


def _sections():
    """The text under each heading. The README repeats some headings, to link to their pages."""
    found = {}
    for page in _PAGES:
        parts = re.split(r"^##+ (.*)\n", page.read_text(encoding="utf-8"), flags=re.MULTILINE)
        for heading, text in zip(parts[1::2], parts[2::2], strict=True):
            found[heading] = found.get(heading, "") + text
    return found


SECTIONS = _sections()


def blocks(heading, language="sh"):
    return re.findall(rf"^```{language}\n(.*?)^```", SECTIONS[heading], re.MULTILINE | re.DOTALL)


def run(heading, number, **variables):
    """Run a block of commands. Returns their output."""
    text = blocks(heading)[number]
    if os.environ.get("HELM") == "3":
        text = text.replace(" --force-conflicts", "")  # as the page says
    # A build needs packages, and the cluster's network leads nowhere.
    parts = groupby(text.splitlines(keepends=True), lambda line: line.startswith("docker "))
    return "".join(
        (outside if is_docker else inside)("".join(lines), **variables)
        for is_docker, lines in parts
    )


def values(heading):
    [text] = blocks(heading, "yaml")
    return yaml.safe_load(text)


def add_values(more, file="mine.yaml"):
    """Add values to a file."""
    path = Path(file)
    path.write_text(yaml.safe_dump(merged(yaml.safe_load(path.read_text()), more)))


def merged(old, new):
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    return old | {name: merged(old.get(name), value) for name, value in new.items()}


def upgrade(more):
    add_values(more)
    return run("Upgrade", 0)
