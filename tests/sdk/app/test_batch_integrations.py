"""Batch handlers with logs, Sentry, OpenTelemetry and the test kit."""

import subprocess
import sys

import pytest
from opentelemetry import trace

import ritornello.sync
from ritornello import Later, Park, Remove, Store, logs, otel, sentry
from ritornello.common.signals import report_ctrl_c
from ritornello.functions.needs import Need
from ritornello.runs.records import NEEDS_DATABASE
from tests.sdk.app.batches import Event, app, define, fill  # noqa: F401 - fixtures
from tests.sdk.functions.observers import events, exporter  # noqa: F401 - fixtures
from tests.support.waiting import until_sync

# ruff: noqa: F811 - fixtures

pytestmark = pytest.mark.live


def handle_all(app):
    """Unlike the test kit, this lingers for as long as the handler says."""
    with app.working():
        until_sync(lambda: all(view.history for view in app.client().list("events")))


@pytest.mark.parametrize("count", [1, 3])
def test_logs_name_a_session_only_if_it_is_alone(app, define, count):
    seen = []
    define(
        lambda *_: seen.extend((logs._label(), logs.fields())) or Remove(), batch=count, linger=60
    )
    fill(app, count)
    handle_all(app)
    label, fields = seen
    if count == 1:
        assert (label, fields["session_key"]) == ("session 0 of events", "0")
    else:
        assert label == "a batch of 3 sessions of events"
        assert fields == {"session_theme": "events", "session_count": 3}


@pytest.mark.parametrize("events", ["plain"], indirect=True)
@pytest.mark.parametrize(
    ("outcome", "types"),
    [
        (ConnectionError(), ["ConnectionError"]),
        (Later(60), []),
        ([Remove(), Park("bad"), Park("bad")], ["Park"]),
        (Remove(), []),
    ],
)
def test_sentry_gets_one_event_for_a_call(app, define, events, outcome, types):
    def handle(*_):
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    app.add_hooks(sentry.Reporting())
    define(handle, batch=3, linger=60, repeat_ms="1h")
    fill(app, 3)
    handle_all(app)
    assert [event["exception"]["values"][-1]["type"] for event in events] == types
    for event in events:
        assert event["tags"] == {"session_theme": "events", "session_count": 3}


@pytest.mark.parametrize("valid", [0, 1])
def test_sentry_gets_one_event_for_invalid_payloads(app, define, events, valid, caplog):
    app.add_hooks(sentry.Reporting())
    define(lambda *_: Remove(), batch=3 + valid, linger=60)
    for data in ["no JSON"] * 3 + [Event(1)] * valid:
        app.client().new("events", data, after=0)
    handle_all(app)
    (event,) = events
    assert event["exception"]["values"][-1]["value"].startswith("invalid payload")
    assert event["tags"] == {"session_theme": "events", "session_count": 3 + valid}
    assert caplog.text.count("parking session") == 3


def test_a_call_has_one_span_with_a_limited_number_of_links(app, define, exporter, monkeypatch):
    monkeypatch.setattr(otel, "_LINKS_MAX", 4)
    app.add_hooks(otel.Tracing())
    insert = define(lambda *_: Remove(), batch=7, linger=60)
    creators = {insert.sync.new(Event(0)).id: 0}
    for number in range(3):
        with trace.get_tracer("shop").start_as_current_span("request") as request:
            for _ in range(2):
                creators[insert.sync.new(Event(number)).id] = request.context.span_id
    handle_all(app)

    (span,) = [span for span in exporter.get_finished_spans() if span.name == "process events"]
    assert span.parent is None
    links = [(link.attributes["messaging.message.id"], link.context.span_id) for link in span.links]
    assert links == [*creators.items()][:4]
    assert span.attributes["messaging.batch.message_count"] == 7
    assert span.attributes["ritornello.verdict"] == "remove"
    assert "messaging.message.id" not in span.attributes


def test_a_batch_that_cannot_reach_the_database_is_handed_back(app, define):
    def connect(*_):
        raise ConnectionError

    need = Need("the database", connect, lambda error: isinstance(error, ConnectionError))
    need.trouble = "waiting for the database"
    app.add_hooks(need)
    define(connect, batch=3, linger=60)
    fill(app, 3)
    handle_all(app)
    assert [view.history[-1].reason for view in app.client().list("events")] == [NEEDS_DATABASE] * 3


def test_ctrl_c_warns_of_a_batchs_subprocess(app, define, caplog):
    def handle(*_):
        report_ctrl_c()
        subprocess.run([sys.executable, "-c", ""], check=False)
        return Remove()

    define(handle)
    fill(app, 1)
    handle_all(app)
    assert "also ends the subprocesses of handlers" in caplog.text


def test_advance_skips_the_linger_and_the_delays(app, define, ritornello_server):
    seen = []

    def handle(sessions, numbers):
        seen.extend(numbers)
        return [Remove() if session.history else Store("1h") for session in sessions]

    insert = define(handle, linger="1h")
    with ritornello_server.run(app) as running:
        insert.sync.new(Event(7))
        running.advance(0)
        assert seen == [7]
        running.advance("1h")
        assert seen == [7, 7]
        assert not [*app.client().list("events")]


def test_a_kill_returns_the_whole_batch_without_a_failure(app, ritornello_server, caplog):
    charged = []

    @app.handler("events", batch=10, max_attempts=2)
    def charge(sessions, events: list[Event]):
        for session, event in zip(sessions, events, strict=True):
            if not session.saved(str):
                charged.append(event.number)
                session.append('"charged"')
        return Remove()

    with ritornello_server.run(app) as running:
        running.kill()
        fill(app, 10)
        running.advance(0)
        assert not [*app.client().list("events")]
    assert sorted(charged) == [*range(10)]
    assert not caplog.text


def test_a_lost_response_repeats_no_session(app, define, ritornello_server):
    seen = []
    define(lambda _, numbers: seen.extend(numbers) or Remove())
    fill(app, 50)
    fault = ritornello_server.faults.drop(of=("txn", "remove"))
    with ritornello_server.run(app) as running:
        running.advance(0)
    assert fault.happened
    assert sorted(seen) == [*range(50)]


def test_a_test_can_call_the_handler_directly(app):
    @app.handler("events", batch=10)
    def insert(sessions, events: list[Event]):
        assert [session.saved(Event) for session in sessions] == [[]]
        return [Park(str(event.number)) for event in events]

    assert isinstance(insert, ritornello.sync.TypedBatchHandler)
    assert isinstance(insert.aio, ritornello.TypedBatchHandler)
    with app.client().take(insert.new(Event(7)).id) as session:
        (verdict,) = insert([session], [Event(7)])
        session.remove()
    assert verdict.reason == "7"
