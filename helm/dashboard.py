"""The chart's Grafana dashboard. `make docs` generates `files/dashboard.json` from it."""

import json
from typing import Any, NamedTuple

_COLUMNS = 3
_WIDTH, _HEIGHT = 24 // _COLUMNS, 8
_DATA_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_SELECTOR = 'namespace=~"$namespace",service=~"$service"'
_OUTCOMES = "function, outcome"


class Panel(NamedTuple):
    """A plot over time. SELECTOR in a query stands for the chosen cluster."""

    title: str
    units: str  # Grafana's name
    queries: dict[str, str]  # by legend
    description: str = ""


def _quantile(metric: str, by: str = "pod", quantile: float = 0.99) -> str:
    rate = f"rate({metric}_bucket{{SELECTOR}}[$__rate_interval])"
    return f"histogram_quantile({quantile}, sum by ({by}, le) ({rate}))"


def _rate(metric: str, by: str) -> str:
    return f"sum by ({by}) (rate({metric}{{SELECTOR}}[$__rate_interval]))"


def _top_themes(metric: str) -> dict[str, str]:
    rate = f"rate({metric}{{SELECTOR}}[$__rate_interval])"
    return {"theme {{theme}}": f"topk(10, max by (theme) ({rate}) > 0)"}


# Metrics of the state are the same on all nodes, so `max` chooses one.
PANELS: tuple[Panel, ...] = (
    Panel("Ready nodes", "short", {"ready": "sum(ritornello_ready{SELECTOR})"}),
    Panel("Leader", "short", {"{{pod}}": "ritornello_is_leader{SELECTOR}"}),
    Panel(
        "State size relative to its limit",
        "percentunit",
        {"{{pod}}": "ritornello_state_bytes{SELECTOR} / ritornello_state_limit_bytes{SELECTOR}"},
        "At the limit, new sessions are rejected.",
    ),
    Panel("Sessions", "short", {"{{phase}}": "max by (phase) (ritornello_sessions{SELECTOR})"}),
    Panel(
        "Longest wait of a due session",
        "s",
        {
            "theme {{theme}}": "topk(10, max by (theme) "
            "(ritornello_theme_oldest_due_seconds{SELECTOR}))"
        },
        "If it grows, the theme needs more workers.",
    ),
    Panel(
        "Failed attempts by theme",
        "ops",
        _top_themes("ritornello_theme_failed_attempts_total"),
        "Includes attempts that lost their worker.",
    ),
    Panel("Deliveries by theme", "ops", _top_themes("ritornello_theme_deliveries_total")),
    Panel("Ended sessions by theme", "ops", _top_themes("ritornello_theme_ended_sessions_total")),
    Panel(
        "Queue latency by theme, p99",
        "s",
        {"theme {{theme}}": _quantile("ritornello_theme_queue_seconds", "theme")},
        "From a sample of the deliveries, so a quiet theme has gaps.",
    ),
    Panel(
        "Attempt duration by theme, p99",
        "s",
        {"theme {{theme}}": _quantile("ritornello_theme_attempt_seconds", "theme")},
        "From a sample of the deliveries. Includes the time in a worker's prefetch buffer.",
    ),
    Panel(
        "Ended runs",
        "ops",
        {"{{function}} {{outcome}}": _rate("ritornello_function_runs_total", _OUTCOMES) + " > 0"},
    ),
    Panel(
        "Failed attempts",
        "ops",
        {
            "{{function}} {{outcome}}": f"sum by ({_OUTCOMES}) (rate("
            'ritornello_function_attempts_total{SELECTOR,outcome=~"failed|lost|parked"}'
            "[$__rate_interval])) > 0"
        },
        "A lost attempt has lost its worker. After a parked one, the run needs manual action.",
    ),
    Panel(
        "Queue latency, p99",
        "s",
        {"{{function}}": _quantile("ritornello_function_queue_seconds", "function")},
    ),
    Panel(
        "Attempt duration, p99",
        "s",
        {"{{function}}": _quantile("ritornello_function_attempt_seconds", "function")},
        "For each attempt, once it has ended.",
    ),
    Panel(
        "Run duration, p99",
        "s",
        {"{{function}}": _quantile("ritornello_function_run_seconds", "function")},
        "From start to end, with all waits and retries.",
    ),
    Panel(
        "Failed task attempts",
        "ops",
        {
            "{{task}}": "sum by (task) (rate("
            'ritornello_task_attempts_total{SELECTOR,outcome=~"failed|lost|parked"}'
            "[$__rate_interval])) > 0"
        },
        "For Django tasks.",
    ),
    Panel(
        "Task attempt duration, p99",
        "s",
        {"{{task}}": _quantile("ritornello_task_attempt_seconds", "task")},
        "For each attempt of a Django task.",
    ),
    Panel("Warnings", "short", {"{{code}}": "max by (code) (ritornello_warnings{SELECTOR}) > 0"}),
    Panel(
        "Sessions reclaimed from lost consumers",
        "ops",
        {"{{cause}}": _rate("ritornello_reaped_sessions_total", "cause")},
    ),
    Panel("Operations", "ops", {"{{pod}}": _rate("ritornello_operations_total", "pod")}),
    Panel(
        "Commit latency",
        "s",
        {
            "{{pod}} p99": _quantile("ritornello_commit_seconds"),
            "{{pod}} p50": _quantile("ritornello_commit_seconds", quantile=0.5),
        },
    ),
    Panel("Journal fsync latency, p99", "s", {"{{pod}}": _quantile("ritornello_fsync_seconds")}),
    Panel(
        "HTTP requests", "reqps", {"{{status}}": _rate("ritornello_http_requests_total", "status")}
    ),
    Panel(
        "HTTP latency, p99",
        "s",
        {"{{method}} {{route}}": _quantile("ritornello_http_request_seconds", "method, route")},
        "Includes the time that requests wait for sessions to become due.",
    ),
    Panel(
        "WebSocket latency, p99",
        "s",
        {"{{op}}": _quantile("ritornello_websocket_request_seconds", "op")},
        "Includes the time that requests wait for sessions to become due.",
    ),
    Panel("Error responses", "ops", {"{{code}}": _rate("ritornello_refusals_total", "code")}),
    Panel(
        "Connections",
        "short",
        {
            "{{pod}} all": "ritornello_http_connections{SELECTOR}",
            "{{pod}} WebSockets": "ritornello_websocket_connections{SELECTOR}",
        },
    ),
    Panel("Entries not applied yet", "short", {"{{pod}}": "ritornello_lag_entries{SELECTOR}"}),
    Panel(
        "Leader changes",
        "short",
        {"{{pod}}": "increase(ritornello_leader_changes_total{SELECTOR}[$__rate_interval])"},
        "Counted by each node.",
    ),
    Panel("Memory", "bytes", {"{{pod}}": "process_resident_memory_bytes{SELECTOR}"}),
    Panel("CPU", "percentunit", {"{{pod}}": _rate("process_cpu_seconds_total", "pod")}),
    Panel(
        "Event loop lag, p99",
        "s",
        {"{{pod}}": _quantile("ritornello_loop_lag_seconds")},
        "It delays all other work of the node.",
    ),
)


def dashboard_json() -> str:
    """Return the dashboard in Grafana's format."""
    variables = [
        {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus"},
        _variable("namespace", "ritornello_info"),
        _variable("service", 'ritornello_info{namespace=~"$namespace"}'),
    ]
    dashboard = {
        "title": "Ritornello",
        "uid": "ritornello",
        "tags": ["ritornello"],
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": variables},
        "panels": [_panel(number, one) for number, one in enumerate(PANELS)],
    }
    return json.dumps(dashboard, indent=1) + "\n"


def _variable(label: str, series: str) -> dict[str, Any]:
    return {
        "name": label,
        "type": "query",
        "datasource": _DATA_SOURCE,
        "query": f"label_values({series}, {label})",
        "refresh": 2,  # when the time range changes
        "includeAll": True,
        "allValue": ".*",  # also matches series without the label
        "current": {"text": "All", "value": "$__all"},
    }


def _panel(number: int, panel: Panel) -> dict[str, Any]:
    row, column = divmod(number, _COLUMNS)
    return {
        "id": number + 1,
        "title": panel.title,
        "description": panel.description,
        "type": "timeseries",
        "datasource": _DATA_SOURCE,
        "gridPos": {"x": column * _WIDTH, "y": row * _HEIGHT, "w": _WIDTH, "h": _HEIGHT},
        "fieldConfig": {"defaults": {"unit": panel.units, "min": 0}, "overrides": []},
        "targets": [
            {
                "refId": chr(ord("A") + index),
                "expr": query.replace("SELECTOR", _SELECTOR),
                "legendFormat": legend,
            }
            for index, (legend, query) in enumerate(panel.queries.items())
        ],
    }
