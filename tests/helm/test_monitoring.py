"""Alerts fire when they should, and alerts and dashboard use only existing metrics."""

import json
import re
import subprocess

import pytest
import yaml

from ritornello_api.telemetry.metrics import METRICS
from tests.helm.rendering import RELEASE, only, read_texts, render

pytestmark = pytest.mark.slow

PODS = [f"{RELEASE}-{number}" for number in range(3)]
LEADER, FOLLOWER = PODS[:2]
ATTEMPTS = 'ritornello_function_attempts_total{function="ship",outcome="%s"}'
FAILING = 'ritornello_warnings{code="sessions_failing"}'
STALLED = 'ritornello_theme_stalled_seconds{theme="mail"}'
THEME_FAILED = 'ritornello_theme_failed_attempts_total{theme="%s"}'
DELIVERIES = 'ritornello_theme_deliveries_total{theme="%s"}'
QUEUE = 'ritornello_function_queue_seconds_bucket{function="ship",le="%s"}'

# Series of each pod over 20 minutes, in promtool's notation: `0+1x20` starts with 0 and grows by 1.
HEALTHY = {
    'ritornello_theme_parked_messages{theme="cart"}': "0x20",
    "up": "1x20",
    "ritornello_ready": "1x20",
    "ritornello_is_leader": {LEADER: "1x20"},
    "ritornello_spare_segment_error": "0x20",
    "ritornello_journal_stalled_seconds": "0x20",
    "ritornello_state_bytes": "10x20",
    "ritornello_state_limit_bytes": "100x20",
    "ritornello_peer_lag_entries": "3x20",
    "ritornello_standby_lag_seconds": {LEADER: "0.2x20"},
    "ritornello_file_problem": "0x20",
    "ritornello_clock_offset_seconds": "0.1x20",
    "ritornello_leader_changes_total": "1x20",
    'ritornello_commit_seconds_bucket{le="0.1"}': "0+100x20",
    'ritornello_commit_seconds_bucket{le="1"}': "0+100x20",
    'ritornello_commit_seconds_bucket{le="+Inf"}': "0+100x20",
    "ritornello_oldest_due_seconds": "2x20",
    'kube_cronjob_status_last_successful_time{cronjob="ritornello-backup"}': "0x20",
    'ritornello_warnings{code="disk_slow"}': "0x20",
    'ritornello_warnings{code="other_cluster"}': "0x20",
    'ritornello_warnings{code="state_filling"}': "0x20",
    'ritornello_warnings{code="theme_paused"}': "1x20",
    'ritornello_reaped_sessions_total{cause="stale"}': "5x20",
    'ritornello_sessions{phase="parked"}': "0x20",
    'ritornello_warnings{code="workers_full"}': "0x20",
    'ritornello_warnings{code="sessions_failing"}': "0x20",
    STALLED: "_x20",
    THEME_FAILED % "mail": "0+10x20",
    DELIVERIES % "mail": "0+100x20",
    THEME_FAILED % "ship": "0x20",
    DELIVERIES % "ship": "0+10x20",
    ATTEMPTS % "returned": "0+10x20",
    ATTEMPTS % "failed": "0+1x20",
    ATTEMPTS % "parked": "0x20",
    QUEUE % "300.0": "0+10x20",
    QUEUE % "1800.0": "0+10x20",
    QUEUE % "+Inf": "0+10x20",
}
ALL_DEAD = dict.fromkeys(HEALTHY, "_x20")
FIRING = {
    "nothing": {},
    "RitornelloDown": {**ALL_DEAD, "up": "0x20"},
    "RitornelloDown, gone": ALL_DEAD,
    "RitornelloNoLeader": {"ritornello_is_leader": "0x20"},
    "RitornelloNoLeader, two": {"ritornello_is_leader": {FOLLOWER: "1x20", LEADER: "1x20"}},
    "RitornelloDiskFull": {"ritornello_spare_segment_error": {FOLLOWER: "1x20"}},
    "RitornelloDiskStalled": {"ritornello_journal_stalled_seconds": {FOLLOWER: "0+1x20"}},
    "RitornelloStateFull": {"ritornello_state_bytes": "81x20"},
    "RitornelloNodeMissing": {"up": {FOLLOWER: "0x20"}},
    "RitornelloNodeNotReady": {"ritornello_ready": {FOLLOWER: "0x20"}},
    "RitornelloMemberBehind": {"ritornello_peer_lag_entries": {LEADER: "20000x20"}},
    "RitornelloStandbyBehind": {"ritornello_standby_lag_seconds": {LEADER: "0+60x20"}},
    "RitornelloFilesNotInUse": {"ritornello_file_problem": {FOLLOWER: "1x20"}},
    "RitornelloClockWrong": {"ritornello_clock_offset_seconds": {FOLLOWER: "-3600x20"}},
    "RitornelloLeaderChanges": {"ritornello_leader_changes_total": "0+1x20"},
    "RitornelloSlowCommits": {'ritornello_commit_seconds_bucket{le="0.1"}': "0x20"},
    "RitornelloSessionsWait": {"ritornello_oldest_due_seconds": "0+60x20"},
    "RitornelloBackupMissing": {
        'kube_cronjob_status_last_successful_time{cronjob="ritornello-backup"}': "-100000x20"
    },
    "RitornelloOtherCluster": {'ritornello_warnings{code="other_cluster"}': {FOLLOWER: "1x20"}},
    "RitornelloStateFilling": {'ritornello_warnings{code="state_filling"}': {FOLLOWER: "1x20"}},
    "RitornelloWarning": {'ritornello_warnings{code="disk_slow"}': {FOLLOWER: "1x20"}},
    "RitornelloLeasesLost": {'ritornello_reaped_sessions_total{cause="stale"}': {LEADER: "0+2x20"}},
    "RitornelloSessionsFailing": {
        'ritornello_warnings{code="sessions_failing"}': {FOLLOWER: "1x20"}
    },
    "RitornelloThemeStalled": {STALLED: {FOLLOWER: "900+60x20"}},
    "RitornelloThemeStalled, restarts": {STALLED: "900 960 1020 stale " * 5},
    "nothing, a short stall": {STALLED: "_x13 900 stale"},
    "RitornelloThemeFailing": {THEME_FAILED % "mail": "0+30x20"},
    "nothing, few failures": dict.fromkeys(
        (THEME_FAILED % "mail", DELIVERIES % "mail"), "0x9 3x10"
    ),
    "nothing, a function's theme": {THEME_FAILED % "ship": "0+10x20"},
    "RitornelloSessionsParked": {'ritornello_sessions{phase="parked"}': "1x20"},
    "RitornelloMessagesParked": {'ritornello_theme_parked_messages{theme="cart"}': "1x20"},
    "RitornelloFunctionFailing": {ATTEMPTS % "failed": {FOLLOWER: "0+10x20"}},
    "RitornelloFunctionFailing, at once": {ATTEMPTS % "parked": "0+10x20"},
    "RitornelloFunctionWaits": {QUEUE % "300.0": "0+5x20"},
    "RitornelloWorkersFull": {'ritornello_warnings{code="workers_full"}': "1x20"},
}


@pytest.fixture(scope="module")
def manifests():
    return render({"monitoring": {"enabled": True}})


@pytest.fixture(scope="module")
def rules(manifests):
    return only(manifests, "PrometheusRule")["spec"]


def series(changes):
    """The series of three pods, with the labels that the Prometheus operator adds."""
    # Healthy releases next to ours must not hide an outage.
    for namespace, release in (("work", "other"), ("staging", RELEASE)):
        for metric in ("up", "ritornello_is_leader"):
            found = f'namespace="{namespace}",service="{release}-peers"'
            yield {"series": f"{metric}{{{found}}}", "values": "1x20"}
    for name, healthy in HEALTHY.items():
        metric, _, labels = name.rstrip("}").partition("{")
        for pod in PODS:
            found = ",".join(
                (f'namespace="work",service="{RELEASE}-peers",pod="{pod}"', *labels.split())
            )
            values = of_pod(changes.get(name, {}), pod, of_pod(healthy, pod, "0x20")).strip()
            yield {"series": f"{metric}{{{found}}}", "values": values}


def of_pod(values, pod, default):
    return values.get(pod, default) if isinstance(values, dict) else values


@pytest.mark.needs("promtool")
def test_alerts_fire_when_they_should(rules, tmp_path):
    # By default, the operator gives a team's Alertmanager routes only the alerts of its namespace.
    firing = 'count by (alertname, namespace, release) (ALERTS{alertstate="firing"}) > bool 0'
    labels = f'{{alertname="%s",namespace="work",release="{RELEASE}"}}'
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": list(series(changes)),
            "promql_expr_test": [
                {
                    "expr": firing,
                    "eval_time": "18m",
                    "exp_samples": [{"labels": labels % name.partition(",")[0], "value": 1}]
                    if not name.startswith("nothing")
                    else [],
                }
            ],
        }
        for name, changes in FIRING.items()
    ]
    check_with_promtool(rules, tests, tmp_path)


@pytest.mark.needs("promtool")
@pytest.mark.parametrize(
    ("alert", "changes", "theme", "summary"),
    [
        ("ThemeStalled", {STALLED: "900x20"}, "mail", "Work of mail has stalled for 15m 0s."),
        (
            "ThemeFailing",
            {THEME_FAILED % "mail": "0+50x20"},
            "mail",
            "50% of the deliveries of mail fail.",
        ),
        ("SessionsFailing", {FAILING: "99x20"}, "", "Sessions keep failing in 99 theme(s)."),
        (
            "SessionsFailing",
            {FAILING: "100x20"},
            "",
            "Sessions keep failing in 100 or more theme(s).",
        ),
    ],
)
def test_three_nodes_cause_one_alert(rules, tmp_path, alert, changes, theme, summary):
    name = f"Ritornello{alert}"
    [rule] = [one for one in rules["groups"][0]["rules"] if one["alert"] == name]
    expected = {
        "exp_labels": rule["labels"] | ({"theme": theme} if theme else {}),
        "exp_annotations": rule["annotations"] | {"summary": summary},
    }
    test = {
        "interval": "1m",
        "input_series": list(series(changes)),
        "alert_rule_test": [{"alertname": name, "eval_time": "7m", "exp_alerts": [expected]}],
    }
    check_with_promtool(rules, [test], tmp_path)


def check_with_promtool(rules, tests, tmp_path):
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    (tmp_path / "tests.yaml").write_text(
        yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": tests})
    )

    result = subprocess.run(
        ["promtool", "test", "rules", "tests.yaml"],  # noqa: S607
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == 0, result.stdout + result.stderr


def test_each_alert_has_a_test(rules):
    alerts = {one["alert"] for group in rules["groups"] for one in group["rules"]}
    assert {name.partition(",")[0] for name in FIRING} - {"nothing"} == alerts


def test_releases_can_share_a_grafana():
    """After two dashboards with one uid or title, Grafana saves no dashboard of any team."""
    seen = []
    for namespace, name in (("work", RELEASE), ("work", f"{RELEASE}-2"), ("2" * 63, RELEASE)):
        texts = read_texts(
            render({"monitoring": {"enabled": True}}, name=name, namespace=namespace)
        )
        [(file, found)] = [
            (key, json.loads(one)) for (_, key), one in texts.items() if ".json" in key
        ]
        seen += [file, found["uid"], found["title"]]
        assert len(found["uid"]) <= 40
        chosen = [one["current"]["value"] for one in found["templating"]["list"][1:]]
        assert chosen == [namespace, f"{name}-peers"]
    assert len(set(seen)) == len(seen)


def test_alerts_and_dashboard_use_existing_metrics(manifests, rules):
    known = {one.name for one in METRICS}
    [dashboard] = [text for (_, key), text in read_texts(manifests).items() if ".json" in key]
    queries = [
        target["expr"] for panel in json.loads(dashboard)["panels"] for target in panel["targets"]
    ]
    queries += [one["expr"] for group in rules["groups"] for one in group["rules"]]

    used = set(re.findall(r"\britornello_\w+(?=\{)", " ".join(queries)))

    assert len(used) > 20
    assert {one.removesuffix("_bucket") for one in used} <= known
