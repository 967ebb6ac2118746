"""`Later` in a handler is no failure, and no success either."""

import time
from contextlib import contextmanager
from datetime import UTC, datetime
from email.utils import formatdate
from threading import Barrier

import pytest

import ritornello.sync
from ritornello import Hooks, Later, Remove, Store, otel, sentry
from tests.sdk.functions.observers import events, exporter  # noqa: F401 - fixtures
from tests.sdk.functions.working import in_a_task
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
def app(ritornello_server):
    return ritornello.sync.App(ritornello_server.url)


@pytest.fixture(params=["sync", "async"])
def define(request, app):
    """Define the handler of `mail` in each style."""

    def define(work, **options):
        async def work_async(session):
            return work(session)

        if request.param == "sync":
            app.handler("mail", **options)(work)
        else:
            app.aio.handler("mail", **options)(work_async)

    return define


def raising(*errors):
    """A handler that raises each error once, and then succeeds."""
    left = list(errors)

    def handle(_):
        if left:
            raise left.pop(0)
        return Remove()

    return handle


@pytest.mark.parametrize("group", [False, True])
def test_it_neither_counts_nor_resets_failures(app, define, ritornello_server, group):
    later = Later(60, "a 429", group=group)
    define(raising(KeyError(), KeyError(), later, KeyError()), max_attempts=3, errors="type")
    with ritornello_server.run(app) as running:
        id = app.client().new("mail", after=0, group="provider").id
        running.advance("20m")
        view = app.client().get(id)
    assert (view.phase, view.attempts) == ("parked", 3)
    assert [(end.cause, end.reason, end.times) for end in view.history] == [
        ("failed", "KeyError", 2),
        ("shutdown", "it continues later: a 429", 1),
        ("failed", "KeyError", 1),
    ]


@pytest.mark.parametrize(("others", "phase"), [([], "parked"), ([KeyError()], "stored")])
def test_park_works_in_a_task_group_too(app, define, ritornello_server, others, phase):
    define(raising(ExceptionGroup("tasks", [ritornello.Park("no address"), *others])))
    with ritornello_server.run(app) as running:
        job = app.client().new("mail", after=0)
        running.advance(0)
        view = app.client().get(job.id)
    assert view.phase == phase
    assert (view.history[-1].reason == "no address") == (phase == "parked")


def test_a_group_pause_keeps_the_failures_of_a_batch(app, ritornello_server):
    handle = raising(*[KeyError(), Later(1, group=True)] * 3)
    app.handler("mail", batch=10, max_attempts=3)(handle)
    with ritornello_server.run(app) as running:
        id = app.client().new("mail", after=0, group="provider").id
        running.advance("20m")
        view = app.client().get(id)
    assert (view.phase, view.attempts) == ("parked", 3)


def test_a_long_first_delay_is_not_capped(app, define, ritornello_server):
    define(raising(*[KeyError()] * 9), repeat_ms="1d")
    with ritornello_server.run(app) as running:
        id = app.client().new("mail", after=0).id
        running.advance("36h")
        assert app.client().get(id).attempts == 2


def test_later_hides_no_other_error_of_its_group(app, define, ritornello_server):
    define(raising(ExceptionGroup("tasks", [KeyError(), Later(1)])))
    with ritornello_server.run(app) as running:
        job = app.client().new("mail", after=0)
        running.advance(0)
        assert [end.cause for end in app.client().get(job.id).history] == ["failed"]


@pytest.mark.parametrize("error", [Later(60), ExceptionGroup("tasks", [Later(60)])], ids=repr)
def test_messages_come_again_after_the_delay(error, app, define, ritornello_server, caplog):
    received = []
    back_off = raising(error)

    def handle(session):
        received.append([message.name for message in session.receive()])
        return back_off(session)

    define(handle)
    with ritornello_server.run(app) as running:
        app.client().send(("mail", "ada"), "first", start="")
        running.advance(0)
        app.client().send(("mail", "ada"), "second")
        running.advance(59)
        assert received == [["first"]]
        running.advance(1)
    assert received == [["first"], ["first", "second"]]
    assert "handler failed" not in caplog.text


@pytest.mark.parametrize(
    "header",
    ["Sun, 06 Nov 2033 08:49:37 GMT", "Sunday, 06-Nov-33 08:49:37 GMT", "Sun Nov  6 08:49:37 2033"],
)
def test_each_date_format_of_http_is_accepted(header):
    assert Later(header).after == datetime(2033, 11, 6, 8, 49, 37, tzinfo=UTC)


@pytest.mark.parametrize(
    ("after", "delay_s"), [(0, 1), ("Thu, 01 Jan 1970 00:00:00 GMT", 1), (4e8, 3650 * 86_400)]
)
def test_the_delay_has_bounds(after, delay_s, app, ritornello_server):
    app.handler("mail")(raising(Later(after)))
    with ritornello_server.run(app) as running:
        id = app.client().new("mail", after=0).id
        running.advance(0)
        view = app.client().get(id)
    assert view.due_ms - view.history[-1].last_ms == 1000 * delay_s


def test_every_after_takes_an_http_date(app, ritornello_server):
    app.handler("mail")(
        lambda _: Store(formatdate(ritornello_server.clock.now_ms / 1000 + 7200, usegmt=True))
    )
    with ritornello_server.run(app) as running:
        id = app.client().new("mail", after=formatdate(0, usegmt=True)).id
        running.advance(0)
        view = app.client().get(id)
    assert 3_600_000 < view.due_ms - view.history[-1].last_ms <= 7_200_000


def test_it_pauses_a_group(app, define, ritornello_server):
    define(raising(Later(60, group=True)))
    client = app.client()
    with ritornello_server.run(app) as running:
        client.new("mail", after=0, group="provider")
        client.new("mail", after=1, group="provider")
        running.advance(59)
        assert len(list(client.list("mail"))) == 2
        running.advance(1)
        assert not list(client.list("mail"))


@pytest.mark.parametrize(
    "handle", [raising(*[Later(60, group=True)] * 2), lambda _: Store(60, pause_group=True)]
)
def test_a_pause_without_a_group_warns_once(handle, app, ritornello_server, caplog):
    app.handler("mail")(handle)
    with ritornello_server.run(app) as running:
        app.client().new("mail", after=0)
        running.advance(60)
    assert caplog.text.count('such as group="mail"') == 1


@pytest.mark.parametrize("events", ["plain"], indirect=True)
def test_hooks_roll_back_but_report_nothing(app, define, ritornello_server, events, exporter):  # noqa: F811
    seen = []

    class Transaction(Hooks):
        @contextmanager
        def handling(self, session):
            try:
                yield
            except Later:
                seen.append(session.verdict)
                raise

    for hooks in (sentry.Reporting(), otel.Tracing(), Transaction()):
        app.add_hooks(hooks)
    define(raising(Later(60)))
    with ritornello_server.run(app) as running:
        app.client().new("mail", after=0)
        running.advance(0)
    assert seen == [Store(60, "it continues later", "shutdown")]
    assert not events
    (span,) = exporter.get_finished_spans()
    assert span.status.is_ok


async def test_a_bare_worker_knows_it_too(ritornello_server):
    async with ritornello_server.client() as client:
        worker = ritornello.Worker(client)
        handled = []
        worker.on_handled(handled.append)

        @worker.handler("mail")
        async def mail(_):
            raise Later("1h")

        await client.new("mail", after=0)
        async with in_a_task(worker):
            await until(lambda: handled)
    assert handled[0].error is None
    assert handled[0].verdict == Store(3600, "it continues later", "shutdown")


def test_a_session_that_has_run_since_its_worker_died_is_not_isolated(app, ritornello_server):
    client = ritornello_server.sync_client()
    together = Barrier(2, timeout=20)

    @app.handler("mail")
    def mail(_):
        together.wait()
        return Remove()

    with client:
        for _ in range(2):
            id = client.new("mail", after=0).id
            for cause, reason in [("failed", "the worker was killed")] * 2 + [
                ("shutdown", "it continues later")
            ]:
                with client.take(id) as session:
                    session.store(0, cause=cause, reason=reason)
        with ritornello_server.run(app) as running:
            running.advance(0)
        assert not list(client.list("mail"))


@pytest.mark.parametrize("header", ["120, 120", "9, 120"])
def test_a_repeated_header_gives_its_longest_delay(header, app, define, ritornello_server):
    define(raising(Later(header)))
    with ritornello_server.run(app) as running:
        id = app.client().new("mail", after=0).id
        running.advance(0)
        view = app.client().get(id)
    assert view.due_ms - view.updated_ms == 120_000


@pytest.mark.parametrize("after", [1_799_999_999, 1_799_999_999.5, "1800000000", 10**12])
def test_a_unix_time_is_refused(after):
    with pytest.raises(ValueError, match="Pass seconds from now"):
        Later(after)


def test_a_date_counts_by_the_clock_of_the_test(app, define, ritornello_server):
    date = formatdate(time.time() + 25 * 3_600, usegmt=True)
    define(raising(Later(date)))
    with ritornello_server.run(app) as running:
        running.advance("1d")
        app.client().new("mail", after=0)
        app.client().new("mail", after=date)
        running.advance(0)
        delays_ms = [view.due_ms - view.updated_ms for view in app.client().list("mail")]
    assert delays_ms == pytest.approx([3_600_000] * 2, abs=120_000)
