"""The option `errors`: by default, no message reaches a node, and a number tells errors apart."""

import asyncio
import errno
import sys
from contextlib import contextmanager, suppress
from http import HTTPStatus
from types import SimpleNamespace

import pydantic
import pytest

import ritornello.sync
from ritornello import App, Cancelled, GivenUp, Hooks
from ritornello.errors import RunParked, StepFailed
from tests.sdk.cli.commands import Shell
from tests.sdk.functions.working import parked, stored, working
from tests.support.markers import marker, places_in, searched_cluster

pytestmark = pytest.mark.live

HINT = 'set errors="message"'
LINK = "https://pay.example/3f2b8c1e-0d4a-4b6f-9c3e-5a7d1e2f4b6c/confirm?order=17&token=abc"


class Login(pydantic.BaseModel):
    password: str = pydantic.Field(min_length=99)


def plain(text):
    raise RuntimeError(text)


def chained(text):
    raise RuntimeError from OSError(text)


def noted(text):
    error = RuntimeError()
    error.add_note(text)
    raise error


def grouped(text):
    raise ExceptionGroup(text, [ExceptionGroup(text, [KeyError(text)]), ValueError(text)])


def invalid(text):
    Login(password=text)


ERRORS = {fail.__name__: fail for fail in (plain, chained, noted, grouped, invalid)}
ERRORS |= {"built_in": int, "exits": sys.exit}
PLACES = ("body", "step", "retried step", "caught step", "task", "child", "cleanup", "hook")


@pytest.mark.timeout(240)
@pytest.mark.parametrize("errors", [None, "message"])
async def test_a_message_reaches_a_node_only_on_request(errors, tmp_path, caplog):
    caplog.set_level("CRITICAL", "ritornello")
    markers = {}  # by place and error, so that a failure names both
    alarms = []

    def fail(place, how):
        ERRORS[how](markers.setdefault(f"{place}, {how}", marker()))

    class Failing(Hooks):
        @contextmanager
        def step(self, _run, name):
            if name.startswith("hook "):
                fail("hook", name.removeprefix("hook "))
            yield

    async with searched_cluster(tmp_path) as nodes:
        app = App(nodes.cluster.urls, hooks=[Failing()], **{"errors": errors} if errors else {})

        @app.function(name="alarm")
        async def alarm(cause: GivenUp) -> None:
            alarms.append(cause)

        @app.sync.function(name="child", max_attempts=1)
        def child(how: str) -> None:
            app.sync.step(fail, "child", how)

        @app.function(name="work", max_attempts=2, repeat_ms=1, on_give_up=alarm, history="full")
        async def work(place: str, how: str) -> None:
            retried = app.step.options(max_attempts=2, repeat_ms=1)
            match place:
                case "body":
                    fail(place, how)
                case "step":
                    await app.step(fail, place, how)
                case "retried step":
                    await retried(fail, place, how)
                case "caught step":
                    with suppress(StepFailed):
                        await retried(fail, place, how)
                    raise LookupError
                case "task":
                    async with asyncio.TaskGroup() as group:
                        group.create_task(app.step(fail, place, how))
                case "child":
                    await (await child.aio.start(how)).result()
                case "cleanup":
                    try:
                        await app.sleep("1d")
                    except Cancelled:
                        await app.step(fail, place, how)
                        raise
                case "hook":
                    await app.step.options(name=f"hook {how}")(int)

        @app.function(name="report", every="1s", max_attempts=1, history="full")
        async def report() -> None:
            await app.step(fail, "schedule", "plain")

        @app.handler("one", max_attempts=1)
        async def one(_, how: str) -> None:
            fail("handler", how)

        @app.handler("many", batch=5, max_attempts=2, repeat_ms=1)
        async def many(_, hows: list[str]) -> None:
            fail("batch", hows[0])

        async with working(app), asyncio.timeout(180):
            runs = [await work.start(place, how) for place in PLACES for how in ERRORS]
            for run in runs[PLACES.index("cleanup") * len(ERRORS) :][: len(ERRORS)]:
                await stored(app, run)
                await run.cancel()
            for how in ERRORS:
                await parked(app, await one.new(how))
                await parked(app, await many.new(how))
            for run in runs:
                await parked(app, run)
            while len(alarms) < len(runs) or not [x async for x in report.runs(ended=True)]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        everything = await nodes.everything()

    assert len(markers) == (len(PLACES) + 2) * len(ERRORS) + 1
    if errors is None:
        assert [name for name, text in markers.items() if places_in(everything, text)] == []
    else:  # the search finds what is stored
        plain_ones = [text for name, text in markers.items() if name.endswith("plain")]
        assert all(places_in(everything, text) for text in plain_ones)


@pytest.mark.parametrize("kind", [App, ritornello.sync.App], ids=["async", "sync"])
@pytest.mark.parametrize(
    ("of_app", "own", "text"),
    [
        ("place", None, ""),
        ("type", None, ""),
        ("place", "message", "no funds"),
        ("message", None, "no funds"),
        ("message", "place", ""),
    ],
)
def test_readers_get_what_is_stored(kind, of_app, own, text, ritornello_server, caplog):
    app = kind(ritornello_server.url, errors=of_app).sync
    alarms = []

    @app.function
    def alarm(cause: GivenUp) -> None:
        app.step(lambda: alarms.append((cause.error_type, cause.error_text)))

    @app.function(max_attempts=1, errors=own, on_give_up=alarm)
    def pay() -> None:
        raise HTTPError("no funds", status=402)

    @app.handler("mail", max_attempts=1, errors=own)
    def mail(_, __: int) -> None:
        raise HTTPError("no funds")

    with ritornello_server.run(app) as running:
        run, job = pay.start(), mail.new(1)
        running.advance(0)
        with pytest.raises(RunParked) as raised:
            run.result()

    assert alarms == [(raised.value.error_type, raised.value.error_text)] == [("HTTPError", text)]
    assert "no funds" in caplog.text
    shell = Shell(ritornello_server.url)
    for shown in (shell("runs", "show", run.id), shell("sessions", "show", job.id)):
        printed = shown.out + shown.errors
        assert ("no funds" in printed, HINT in printed) == (bool(text), not text)


def test_an_unknown_choice_is_refused():
    refused = pytest.raises(ValueError, match="errors is 'all'; it must be one of type, place")
    with refused:
        App(errors="all")
    with refused:
        App().sync.function(errors="all")(plain)


class HTTPError(Exception):
    def __init__(self, *args, **attributes):
        super().__init__(*args)
        vars(self).update(attributes)


class BrokenError(Exception):
    status = property(lambda _: 1 / 0)


NUMBERS = [
    (HTTPError(status_code=401), "HTTPError (HTTP 401)"),
    (HTTPError(status=HTTPStatus.NOT_FOUND), "HTTPError (HTTP 404)"),
    (HTTPError(status="down", response=SimpleNamespace(status_code=503)), "HTTPError (HTTP 503)"),
    (OSError(errno.ENOENT, "no file"), "FileNotFoundError (errno 2)"),
    (OSError(-2, "no such host"), "OSError (errno -2)"),
    (HTTPError(status=4242_4242, errno="secret", response=None), "HTTPError"),
    (BrokenError(), "BrokenError"),
]


@pytest.mark.parametrize("errors", ["place", "message"])
def test_a_status_or_errno_is_part_of_the_cause(errors, ritornello_server):
    app = ritornello.sync.App(ritornello_server.url, errors=errors)

    def fetch(index: int) -> None:
        raise NUMBERS[index][0]

    function = app.function(max_attempts=1)(fetch)
    handler = app.handler("hook", max_attempts=1)(lambda _, index: fetch(index))
    with ritornello_server.run(app) as running:
        runs = [function.start(index) for index in range(len(NUMBERS))]
        handler.new_many(range(len(NUMBERS)))
        running.advance(0)

        place = f"test_stored_errors.py:{fetch.__code__.co_firstlineno + 1}"
        causes = {f"{kind} at {place}" for _, kind in NUMBERS}
        assert set(app.client().count_sessions("hook")) == causes
        assert {run.status().phase for run in runs} == {"parked"}
        assert [app.count_runs("fetch", cause=one).total for one in causes] == [1] * len(causes)
        assert app.count_runs("fetch", cause="HTTPError (HTTP 401)").total == 1
        assert app.count_runs("fetch", cause="HTTPError").total == 4
        assert app.client().count_sessions("hook", reason=f"(HTTP 401) at {place[:-1]}") == {}


@pytest.mark.parametrize("errors", ["place", "message"])
async def test_a_final_error_arrives_unchanged(errors, ritornello_server, run_to_end):
    app = App(ritornello_server.url, errors=errors)
    attributes = {"url": LINK, "headers": {"Authorization": "Bearer 7"}, "body": LINK.encode()}
    seen = []

    def charge():
        raise HTTPError(LINK, **attributes)

    @app.function(final=HTTPError)
    async def pay() -> None:
        try:
            await app.step(charge)
        except HTTPError as error:
            seen.append((str(error), error.args, vars(error)))
        await app.sleep("1d")

    await run_to_end(app, pay, kills=True)
    assert len(seen) > 1
    assert seen == [(LINK, (LINK,), attributes)] * len(seen)


@pytest.mark.parametrize(("first", "later"), [("place", "message"), ("message", "place")])
async def test_a_replay_catches_the_same_error_after_the_option_has_changed(
    first, later, ritornello_server
):
    seen = []

    def deploy(errors):
        app = App(ritornello_server.url, errors=errors)

        @app.function(name="pay")
        async def pay() -> None:
            try:
                await app.step.options(max_attempts=1)(plain, "no funds")
            except StepFailed as error:
                seen.append(str(error))
            await app.sleep("1d")

        return app, pay

    app, pay = deploy(first)
    async with ritornello_server.run(app) as running:
        await pay.start()
        await running.advance(0)
    async with ritornello_server.run(deploy(later)[0]) as running:
        await running.advance("2d")

    assert len(seen) > 1
    assert set(seen) == {seen[0]}
    assert ("no funds" in seen[0]) == (first == "message")


def test_a_refused_value_is_not_stored(ritornello_server):
    app = ritornello.sync.App()
    pay = app.handler("pay", payload=dict[str, int])(lambda _session, _cents: None)

    @app.function(max_attempts=1)
    def order() -> None:
        app.step(lambda: pay.new({"anna@example.org": object()}))

    with ritornello_server.run(app):
        run = order.start()
        with pytest.raises(RunParked, match="NotKept: the payload of"):
            run.result()
        assert "anna@" not in repr(app.client().get(run.id))
