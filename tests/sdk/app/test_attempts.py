"""Retries, time limits, policy defaults and reports are alike for handlers and functions."""

import re
import sys
import time
from contextlib import contextmanager

import pytest
from opentelemetry import trace

import ritornello.sync
from ritornello import logs, otel, sentry
from tests.sdk.app.kinds import KINDS, THEME, start
from tests.sdk.apps import connections_of
from tests.sdk.functions.observers import events, exporter  # noqa: F401 - fixtures
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


@pytest.fixture
def app():
    return ritornello.sync.App()


def fail(_):
    raise ConnectionError


@pytest.mark.parametrize("end", [fail, sys.exit])
def test_failures_are_retried_by_the_tests_clock_and_then_parked(kind, app, ritornello_server, end):
    times_ms = []

    def work(key):
        if key == "bad":
            times_ms.append(ritornello_server.clock.now_ms)
            end(2)

    kind.define(app, work, max_attempts=3)
    client = app.client()
    with ritornello_server.run(app) as running:
        start(client, "bad")
        running.advance("1h")
        good = start(client, "good")
        running.advance(0)
        assert client.get(good).phase == "done"
        (parked,) = ritornello_server._unseen_parked()
        assert parked.startswith(f"{kind.noun} bad of job is parked")
        assert client.get((THEME, "bad")).phase == "parked"
    first, second, third = times_ms
    assert [second - first, third - second] == pytest.approx([10_000, 20_000], rel=0.11)


def test_an_administrators_setting_wins_and_is_logged(kind, app, ritornello_server, caplog):
    kind.define(app, fail, max_active=50)
    client = app.client()
    with ritornello_server.run(app):
        assert client.theme(THEME).policy.max_active == 50
        client.set_policy(THEME, max_active=2)
    assert "reset_policy" not in caplog.text

    with ritornello_server.run(app):
        assert client.theme(THEME).policy.max_active == 2
        assert client.reset_policy(THEME, "max_active").policy.max_active == 50
    assert re.search(r'=50 in its code, but 2 .*reset_policy\("job", "max_active"\)', caplog.text)


def test_a_wrong_option_fails_with_the_valid_ones(kind, app):
    with pytest.raises(TypeError, match=r"'max_activ'. Did you mean max_active\? .*, timeout"):
        kind.define(app, fail, max_activ=1)


@pytest.mark.parametrize("events", ["plain"], indirect=True)
def test_sentry_gets_errors_timeouts_and_parks(kind, app, ritornello_server, events):  # noqa: F811
    def park(_):
        raise ritornello.Park("no address")

    app.add_hooks(sentry.Reporting())
    kind.define(app, fail, name="fails")
    kind.define(app, park, name="parks")
    kind.define(app, lambda _: 60 if kind.is_async else 1.5, name="hangs", timeout=0.3)
    client = app.client()
    with ritornello_server.run(app):
        jobs = {name: start(client, name, name) for name in ("fails", "parks", "hangs")}
        until_sync(lambda: len(events) >= 3 and client.get(jobs["hangs"]).history)
        assert client.get(jobs["parks"], wait=50).phase == "parked"
        assert client.get(jobs["hangs"]).history[0].reason.startswith("not done within 0.3 s at ")

    assert sorted(
        (event["tags"][f"{kind.noun}_key"], event["exception"]["values"][-1]["type"])
        for event in events
    ) == [("fails", "ConnectionError"), ("hangs", "TimeoutError"), ("parks", "Park")]


def test_spans_link_to_the_creator(kind, app, ritornello_server, exporter):  # noqa: F811
    app.add_hooks(otel.Tracing())
    kind.define(app, lambda _: None)
    tracer = trace.get_tracer("shop")
    with tracer.start_as_current_span("request") as request, ritornello_server.run(app) as running:
        start(app.client(), "a")
        running.advance(0)
    (span,) = [span for span in exporter.get_finished_spans() if span.name == "process job"]
    assert span.parent is None
    assert [link.context.span_id for link in span.links] == [request.context.span_id]
    assert span.attributes.get("ritornello.verdict") == ("finish" if kind.is_handler else None)


def test_a_program_with_a_folder_is_its_own_worker(kind, tmp_path):
    app = ritornello.sync.App(folder=tmp_path / "data")
    fields = {}
    kind.define(app, lambda _: fields.update(logs.fields()))
    with connections_of(app), app.working():
        job = start(app.client(), "a")
        assert app.client().get(job, wait=50).phase == "done"
    assert [fields[f"{kind.noun}_{name}"] for name in ("id", "key", "attempt")] == [job, "a", 1]


@pytest.mark.parametrize("kind", KINDS[2:], ids=str)
def test_a_slow_hook_cannot_keep_a_run_from_being_parked(kind, ritornello_server):
    class Slow(ritornello.Hooks):
        @contextmanager
        def attempt(self, _):
            time.sleep(0.5)
            yield

    app = ritornello.sync.App(ritornello_server.url, hooks=[Slow()])
    kind.define(app, lambda _: 1, max_attempts=1, timeout=0.01)
    client = app.client()
    with app.working():
        run = start(client, "slow")
        until_sync(lambda: client.get(run).phase == "parked")
    assert "not done within 0.01 s" in client.get(run).history[-1].reason
    connections_of(app).close()
