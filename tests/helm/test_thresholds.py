"""Operators can change the thresholds of alerts, and each alert links to the documentation."""

import re
from pathlib import Path

import pytest

from tests.helm.rendering import only, render

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs/operations.md"


def alerts(**thresholds):
    monitoring = {"enabled": True, "thresholds": thresholds}
    groups = only(render({"monitoring": monitoring}), "PrometheusRule")["spec"]["groups"]
    return {one["alert"]: one for group in groups for one in group["rules"]}


def test_a_threshold_replaces_only_the_number_of_its_alert():
    before = alerts()
    after = alerts(RitornelloSessionsWait=900, RitornelloSlowCommits=0.25)
    assert before["RitornelloSessionsWait"]["expr"].endswith(" > 300")
    assert after["RitornelloSessionsWait"]["expr"].endswith(" > 900")
    assert after["RitornelloSlowCommits"]["expr"].endswith(" > 0.25")
    changed = {name for name, one in after.items() if one != before[name]}
    assert changed == {"RitornelloSessionsWait", "RitornelloSlowCommits"}


def test_the_chart_refuses_thresholds_of_unknown_alerts():
    with pytest.raises(Exception, match="RitornelloSessionWaits"):
        alerts(RitornelloSessionWaits=900)


def test_each_alert_names_a_heading_of_the_documentation():
    for name, one in alerts().items():
        page, _, anchor = one["annotations"]["runbook"].partition("#")
        headings = re.findall(r"^#+ (.+)$", (PAGE.parents[1] / page).read_text(), re.MULTILINE)
        anchors = {re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") for each in headings}
        assert anchor in anchors, name
