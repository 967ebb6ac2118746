"""The chart's README is safe to follow. `tests/kubernetes` runs its commands."""

import re

import pytest

from tests.helm.examples import ALL_OBJECTS
from tests.helm.rendering import render
from tests.kubernetes import readme
from tests.kubernetes.shell import ROOT

pytestmark = pytest.mark.slow


def test_each_block_of_commands_is_run_on_kubernetes():
    tests = "".join(one.read_text() for one in (ROOT / "tests/kubernetes").glob("*.py"))
    runs = re.findall(r'\brun\("(.*?)", (\d)', tests)
    found = {(heading, int(at)) for heading, at in runs}
    assert found == {
        (heading, at) for heading in readme.SECTIONS for at in range(len(readme.blocks(heading)))
    }


def test_no_upgrade_drops_values():
    commands = re.findall(r"^helm upgrade .*", "".join(readme.SECTIONS.values()), re.MULTILINE)
    assert commands
    assert [one for one in commands if "--reset-then-reuse-values" not in one] == []


def test_all_values_of_the_page_fit_together():
    values = {}
    for heading in readme.SECTIONS:
        # A standby is a release of its own.
        if readme.blocks(heading, "yaml") and "standby" not in heading:
            values = readme.merged(values, readme.values(heading))
    del values["backup"]["upload"]  # the alternative to S3
    del values["auth"]["existingSecret"]  # the alternative to tokens and groups
    assert {"CronJob", "Deployment", "ScaledObject"} <= {one["kind"] for one in render(values)}


def test_with_an_existing_secret_each_rendering_is_the_same():
    values = ALL_OBJECTS | readme.values("Argo CD and helm template")
    assert render(values) == render(values)
