"""Logs, traces and Sentry's events say which run they belong to, also if runs overlap."""

import asyncio
import inspect
import json
import logging
import threading
from contextlib import contextmanager, suppress
from urllib.request import Request, urlopen

import pytest
import sentry_sdk
import structlog
from opentelemetry import baggage, context, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator

import ritornello
import ritornello.sync
from ritornello import current_run, logs, otel, sentry
from ritornello.errors import RunParked, SessionNotFound, StepFailed
from ritornello.functions.backend.cluster import ClusterBackend
from tests.sdk.functions.observers import events, exporter  # noqa: F401 - fixtures
from tests.suite.tiers import slow_except

# ruff: noqa: F811 - imported fixtures

pytestmark = pytest.mark.live


log = logging.getLogger("shop")


KINDS = ["async", "async with steps in threads", "def"]


@pytest.fixture(params=KINDS)
def run_job(request, ritornello_server):
    """Run the function `job` once for each key. Returns the runs.

    It calls `begin`, waits until all runs have begun, does the step `work`, and sleeps.
    """

    def with_threads(work, keys, begin, hooks, options):
        app, barrier = ritornello.sync.App(hooks=hooks), threading.Barrier(len(keys))

        def meet():
            barrier.wait(60)

        @app.function(max_attempts=2)
        def job() -> None:
            begin()
            app.step(meet)
            with suppress(StepFailed):
                app.step.options(**options)(work)
            app.sleep("1h")

        with ritornello_server.run(app):
            runs = job.start_many(dict.fromkeys(keys, ()))
            for run in runs:
                with suppress(RunParked):
                    run.result()
        return runs

    async def with_tasks(work, keys, begin, hooks, options):
        app = ritornello.App(hooks=hooks, thread_steps=request.param != "async")
        barrier = asyncio.Barrier(len(keys))

        async def meet():
            await barrier.wait()

        @app.function(max_attempts=2)
        async def job() -> None:
            begin()
            await app.step(meet)
            with suppress(StepFailed):
                await app.step.options(**options)(work)
            await app.sleep("1h")

        async with ritornello_server.run(app):
            runs = await job.start_many(dict.fromkeys(keys, ()))
            for run in runs:
                with suppress(RunParked):
                    await run.result()
        return runs

    def run(work, *keys, begin=lambda: None, hooks=(), **options):
        call = with_threads if request.param == "def" else with_tasks
        found = call(work, keys, begin, hooks, options)
        return asyncio.run(found) if inspect.iscoroutine(found) else found

    return run


def fails_once():
    if current_run().attempt == 1:
        raise ConnectionError("a secret")


def test_log_lines_name_their_run_and_step(run_job, caplog, monkeypatch):
    monkeypatch.setattr(caplog.handler, "filters", [logs.RunFilter()])
    structured = structlog.testing.CapturingLogger()
    other = structlog.wrap_logger(structured, [logs.add_run])

    def work():
        log.warning("in %s", current_run().key, extra={"run_id": "mine"})
        other.info("working")
        fails_once()

    _, run = run_job(work, "a", "b\n", begin=lambda: log.warning("begun"), name="the work")
    log.warning("outside")
    lines = [(one.message, one.run, one.run_attempt) for one in caplog.records]
    assert {one for one in lines if "run a " in one[1]} == {
        ("begun", "run a of job", 1),
        ("in a", "run a of job, step the work", 1),
        ("run a of job failed, and will be retried; this was attempt 1 of 2", "run a of job", 1),
        ("begun", "run a of job", 2),
        ("in a", "run a of job, step the work", 2),
    }
    assert ("in b\n", "run b\N{REPLACEMENT CHARACTER} of job, step the work", 1) in lines
    assert lines[-1] == ("outside", "-", None)
    assert {one.run_id for one in caplog.records if one.run_step} == {"mine"}
    assert {
        "event": "working",
        "run_function": "job",
        "run_id": run.id,
        "run_key": "b\n",
        "run_attempt": 2,
        "run_step": "the work",
    } in [one.kwargs for one in structured.calls]


def test_lines_about_a_connection_do_not_name_the_run_that_has_opened_it(
    ritornello_server, caplog, monkeypatch
):
    monkeypatch.setattr(caplog.handler, "filters", [logs.RunFilter()])
    caplog.set_level("INFO", "ritornello")
    app = ritornello.sync.App()
    with ritornello.sync.Client(ritornello_server.url) as client:

        def connect() -> None:
            with suppress(SessionNotFound):
                client.get(("notes", "a"))

        @app.function
        def job() -> None:
            app.step(connect)

        with ritornello_server.run(app):
            run = job.start(key="anna")
            run.result()
            run.erase()
        caplog.clear()
        ritornello_server.faults.cut()
        connect()
    assert {one.run for one in caplog.records if "connected" in one.message} == {"-"}


def test_attempts_and_steps_have_spans_that_link_to_the_start(run_job, exporter):
    tracer = trace.get_tracer("shop")

    def work():
        tracer.start_span(f"query {current_run().key}").end()
        fails_once()

    # In production, most requests are not sampled.
    request = trace.SpanContext(trace_id=1, span_id=2, is_remote=True)
    with trace.use_span(trace.NonRecordingSpan(request)):
        run_job(work, "a", "b", hooks=[otel.Tracing()], name="for Ada")
    spans = sorted(exporter.get_finished_spans(), key=lambda one: one.start_time)

    def tree(span):
        inner = [tree(one) for one in spans if one.parent == span.context]
        assert span.status.is_ok == ("error.type" not in span.attributes)
        return span.name, span.attributes.get("error.type"), *inner

    for key in "ab":
        own = [one for one in spans if one.attributes.get("ritornello.run.key") == key]
        attempts = [one for one in own if one.parent is None]
        failed, query = "ConnectionError", (f"query {key}", None)
        assert [tree(one) for one in attempts] == [
            ("process job", failed, ("step meet", None), ("step work", failed, query)),
            ("process job", None, ("step work", None, query)),
            ("process job", None),  # after the sleep
        ]
        assert {one.links[0].context.span_id for one in attempts} == {request.span_id}
        assert own[2].attributes["ritornello.step"] == "for Ada"
    assert not any("secret" in one.to_json() for one in spans)


def test_a_run_that_is_started_without_hooks_links_to_its_session(ritornello_server, exporter):
    app = ritornello.sync.App(hooks=[otel.Tracing()])

    @app.function
    def job() -> None: ...

    with ritornello_server.run(app):
        parent = ritornello.Trace(f"00-{1:032x}-{7:016x}-01")
        app.client().new("job", '{"function": "job"}', key="a", after=0, trace=parent)
        job.get("a").result()
    (span,) = exporter.get_finished_spans()
    assert span.links[0].context.span_id == 7


@contextmanager
def carrying(**entries):
    before = context.attach(context.get_current())
    for name, value in entries.items():
        context.attach(baggage.set_baggage(name, value))
    try:
        yield
    finally:
        context.detach(before)


def test_baggage_arrives_in_each_try_of_a_step(run_job):
    seen = []

    def work():
        seen.append(dict(baggage.get_all()))
        fails_once()

    class AtTheStart(otel.Tracing):  # so that the worker cannot inherit it
        def carry(self):
            with carrying(tenant="Zoë, Inc.", **dict.fromkeys("abcde", "x" * 4000)):
                return super().carry()

    run_job(work, "a", hooks=[AtTheStart()])
    assert seen == [{"tenant": "Zoë, Inc.", "a": "x" * 4000, "b": "x" * 4000}] * 2


def test_baggage_reaches_children_and_a_repeated_start_may_have_other_baggage(ritornello_server):
    app = ritornello.sync.App(hooks=[otel.Tracing()])

    def tenant() -> str | None:
        return baggage.get_baggage("tenant")

    @app.function
    def child() -> str | None:
        return app.step(tenant)

    @app.function
    def parent() -> str | None:
        return child.start().result()

    def post(header, **more):
        """Start a run over HTTP, and wait for it."""
        headers = {"baggage": header, "Content-Type": "application/json", **more}
        url = f"{ritornello_server.url}/v1/functions/parent/runs"
        request = Request(url, b'{"wait": 30}', headers)  # noqa: S310 - our own server
        with urlopen(request) as answer:  # noqa: S310
            return json.load(answer)

    with ritornello_server.run(app):
        for name in "ab":
            with carrying(tenant=name):
                run = parent.start(key="once")
            assert run.result() == "a"
        assert parent.start().result() is None
        # Older releases of OpenTelemetry keep a property in the value.
        kept = baggage.get_baggage("k", W3CBaggagePropagator().extract({"baggage": "k=b;p=1"}))
        assert post("user=7, tenant=a%20b;p=1")["result"] == f"a {kept}"
        for odd in ("tenant=é".encode(), "nonsense", "tenant=" + "x" * 8000):
            assert post(odd)["result"] is None
        first, second = (post(f"tenant={one}", **{"Idempotency-Key": "k"}) for one in "ab")
        assert first["id"] == second["id"]


@pytest.mark.quick
@pytest.mark.parametrize("run_job", slow_except(KINDS, "async"), indirect=True)
def test_sentry_gets_one_event_for_each_failure_with_its_own_user(run_job, events):
    def begin():
        if (key := current_run().key) != "parks":
            sentry_sdk.set_user({"id": key})

    def work():
        match current_run().key:
            case "fails":
                raise ValueError
            case "recovers":
                fails_once()
            case "parks":
                raise ritornello.Park("no stock")

    keys = "fails", "parks", "recovers", "sleeps"
    with sentry_sdk.isolation_scope() as request:
        request.set_new_propagation_context()
        trace_id = sentry_sdk.get_traceparent().partition("-")[0]
        run_job(work, *keys, begin=begin, hooks=[sentry.Reporting()])
    found = []
    for event in events:
        tags, (error,) = event["tags"], event["exception"]["values"]
        found.append((tags["run_key"], int(tags["run_attempt"]), error["type"], event.get("user")))
        assert (event["transaction"], tags["run_step"]) == ("job", "work")
        assert not error["mechanism"]["handled"]
        assert event["contexts"]["trace"]["trace_id"] == trace_id
    assert sorted(found) == [
        ("fails", 1, "ValueError", {"id": "fails"}),
        ("fails", 2, "ValueError", {"id": "fails"}),
        ("parks", 1, "Park", None),
        ("recovers", 1, "ConnectionError", {"id": "recovers"}),
    ]


def test_sentry_gets_no_event_for_an_error_that_the_function_catches(run_job, events):
    run_job(fails_once, "a", hooks=[sentry.Reporting()], max_attempts=2)
    assert events == []


async def test_sentry_gets_an_event_for_a_timeout(run_to_end, events, monkeypatch):
    app = ritornello.App(hooks=[sentry.Reporting()])
    limit, limits = ClusterBackend.limit, []

    async def hang():
        limit(*limits[0])
        await asyncio.sleep(60)

    # Only the step starts the limit. Or the attempt that parks the run could exceed it too.
    monkeypatch.setattr(ClusterBackend, "limit", lambda *arguments: limits.append(arguments))

    @app.function(timeout=0.05, max_attempts=1)
    async def job() -> None:
        await app.step(hang)

    with pytest.raises(RunParked):
        await run_to_end(app, job)
    # The next attempt may park the run while the first one is still being cancelled.
    kinds = sorted(one["exception"]["values"][0]["type"] for one in events)
    assert kinds == ["Park", "TimeoutError"]


@pytest.mark.parametrize("sealed", [False, True])
def test_sentry_gets_no_variables_of_a_sealed_run(ritornello_server, events, sealed):
    app = ritornello.sync.App(hooks=[sentry.Reporting()], secrets=bytes(range(32)).hex())

    errors = []

    @app.function(sealed=sealed, max_attempts=1)
    def pay(card: str) -> None:
        log.error("declined", stack_info=True)
        sentry_sdk.capture_message("declined")
        try:
            divmod(len(card), 0)
        except ZeroDivisionError as error:
            errors.append(error)
        raise ValueError(len(card))

    with ritornello_server.run(app), pytest.raises(RunParked):
        pay.start("4111" * 4).result()
    sentry_sdk.capture_exception(errors[0])  # after the attempt, as for a task that nobody awaits
    assert {one["dist"] for one in events} == {"own"}
    assert ("4111" * 4 in str(events)) is not sealed
