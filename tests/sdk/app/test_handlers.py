"""What only the handlers and the client of an app have."""

import asyncio
import concurrent.futures
import threading
from contextlib import contextmanager
from urllib.request import Request, urlopen

import pytest
import uvloop

import ritornello.sync
from ritornello import Finish, Hooks, Park, Remove, Store
from ritornello.errors import RequestError
from ritornello.testing import LocalServer
from ritornello_state.policy import POLICY_RANGES
from tests.sdk.cli.commands import Shell
from tests.support.waiting import until_sync


@pytest.fixture
def app():
    return ritornello.sync.App()


def remove(_):
    return Remove()


@pytest.mark.parametrize(
    ("define", "message"),
    [
        (lambda app: app.handler(remove), 'as in @app.handler\\("ship"\\)'),
        (lambda app: app.handler(), "at least one theme"),
        (lambda app: app.handler("a", attempts=3), "write max_attempts=3"),
        (lambda app: app.handler("a", repeat_ms="10"), "whole number of milliseconds"),
        (lambda app: app.handler("a", lease_ms="2d"), "from 100 to"),
        (lambda app: app.handler("a", max_active="10s"), "whole number from"),
        (lambda app: app.handler("a", concurrency=0), "concurrency is 0; it must be a number from"),
        (lambda app: app.handler("a", errors="all"), "one of type, place, message"),
        (lambda app: app.handler("a", max_active=-1), "from 0 to"),
        (lambda app: app.handler("a", backoff="linear"), "one of fixed, exponential"),
        (lambda app: app.handler("a", timeout=0), "timeout is 0"),
        (lambda app: app.handler("a")(lambda: None), "must take one argument"),
        (lambda app: app.aio.handler("a")(remove), "or use @app.sync.handler"),
        (lambda app: app.handler("handled")(lambda _: None), "already has a handler"),
        (lambda app: app.handler("durable")(remove), "durable is a function"),
        (lambda app: app.function(name="handled")(remove), "take each other's work"),
        (lambda _: ritornello.App(sealed=True).handler("a"), "not encrypted"),
    ],
)
def test_mistakes_fail_at_import(app, define, message):
    app.handler("handled", 7, in_order=True, lease_ms=5e3, max_active=None)(remove)
    app.function(name="durable")(remove)
    with pytest.raises((TypeError, ValueError), match=message):
        define(app)


@pytest.mark.parametrize("setting", sorted(POLICY_RANGES.keys() - {"backoff", "history"}))
def test_the_decorator_accepts_the_same_numbers_as_the_cluster(app, setting):
    allowed = POLICY_RANGES[setting]
    for limit, beyond in ((allowed.minimum, -1), (allowed.maximum, 1)):
        app.handler("a", **{setting: limit})
        with pytest.raises(ValueError, match=setting):
            app.handler("a", **{setting: limit + beyond})


@pytest.mark.live
def test_settings_in_milliseconds_take_a_time(ritornello_server):
    app = ritornello.sync.App(ritornello_server.url)
    app.handler("a", repeat_ms="10s", keep_parked_ms="1h30m")(lambda _: Finish(keep="1h"))
    with ritornello_server.run(app):
        app.client().get(app.client().new("a", after=0).id, wait=50)
        policy = app.client().set_policy("a", lease_ms="1.5m").policy
        with pytest.raises(ritornello.RitornelloError, match="lease_ms"):
            app.client().set_policy("a", lease_ms="1000")
    assert (policy.repeat_ms, policy.keep_parked_ms, policy.lease_ms) == (10_000, 5_400_000, 90_000)


@pytest.mark.live
def test_a_handler_can_wait_for_a_run_in_a_test(app, ritornello_server):
    price = app.function(name="price")(lambda: "12")
    app.handler("a")(lambda _: Finish(price.start().result(), keep="1h"))
    with ritornello_server.run(app):
        assert app.client().get(app.client().new("a", after=0).id, wait=50).data == b"12"


@pytest.mark.live
def test_bound_keeps_the_timeout(app, ritornello_server):
    @app.aio.handler("a", timeout=0.2, max_attempts=1)
    async def hang(session):
        session.bound(progress="1h")
        await asyncio.Event().wait()

    with ritornello_server.run(app):
        assert app.client().get(app.client().new("a", after=0).id, wait=50).phase == "parked"


@pytest.mark.live
async def test_threads_that_hang_after_a_timeout_delay_no_other_session(ritornello_server):
    app = ritornello.App()
    client = app.client()
    released = threading.Event()

    @app.handler("hangs", timeout=0.2, max_attempts=3, repeat_ms=0)
    async def hang(_):
        await asyncio.gather(*(asyncio.to_thread(released.wait) for _ in range(16)))

    @app.handler("works")
    async def work(_):
        return Finish(await asyncio.to_thread(str), keep="1h")

    try:
        async with ritornello_server.run(app):
            for theme, phase in (("hangs", "parked"), ("works", "done")):
                created = await client.new(theme, after=0)
                assert (await client.get(created.id, wait=50)).phase == phase
    finally:
        released.set()


@pytest.mark.live
@pytest.mark.parametrize("make_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
def test_the_default_executor_may_be_a_pool_of_interpreters(ritornello_server, make_loop):
    app = ritornello.App()

    @app.handler("powers", max_attempts=1, keep="1h")
    async def power(_session, base: int) -> int:
        return await asyncio.get_running_loop().run_in_executor(None, pow, base, 3)

    async def main():
        pool = concurrent.futures.InterpreterPoolExecutor(1)
        async with ritornello_server.run(app):
            asyncio.get_running_loop().set_default_executor(pool)
            return await (await power.new(2)).result()

    assert asyncio.run(main(), loop_factory=make_loop) == 8


def test_hooks_may_use_the_name_handling_until_the_app_has_handlers(app):
    class Older(Hooks):
        handling = "strict"

    app.add_hooks(Older())
    with pytest.raises(TypeError, match=r"Older\.handling hides"):
        app.handler("a")


@pytest.mark.live
def test_the_client_follows_its_app_and_never_closes_it(app):
    client = app.client()
    app.handler(7)(lambda session: Finish(session.data, keep="1h"))
    for text in (b"first", b"second"):
        with LocalServer() as server, server.run(app):
            with client:
                client.new(7, text, key="a", after=0)
            client.close()
            assert client.get((7, "a"), wait=50).data == text


@pytest.mark.live
@pytest.mark.parametrize(("resets", "end"), [(True, ("done", 1)), (False, ("parked", 30))])
def test_progress_resets_failures_only_on_request(app, ritornello_server, resets, end):
    @app.handler("import", max_attempts=3)
    def import_parts(session):
        if len(session.chunks) == 50:
            return Finish("imported", keep="1d")
        for _ in range(10):
            session.append("part")
            if resets:
                session.reset_failures()
        raise ConnectionError

    with ritornello_server.run(app) as running:
        created = app.client().new("import", after=0)
        running.advance("1h")
        view = app.client().get(created.id)
    assert (view.phase, len(view.chunks)) == end


@pytest.mark.live
def test_hooks_see_verdicts_and_their_failed_commit_keeps_the_session(app, ritornello_server):
    seen = {}

    class Committing(Hooks):
        attempt = step = carry = None  # these are for functions

        @contextmanager
        def handling(self, session):
            try:
                yield
            except (Park, TypeError) as error:
                seen[session.key] = type(error).__name__
            else:
                seen[session.key] = session.verdict
                if session.key == "conflict":
                    raise ConnectionError

    verdicts = {
        "later": Store("1h"),
        "parks": Park(ValueError()),
        "conflict": Remove(),
        "none": None,
    }
    app.add_hooks(Committing())
    app.handler("a")(lambda session: verdicts[session.key])
    with ritornello_server.run(app) as running:
        for key in verdicts:
            app.client().new("a", key=key, after=0)
        running.advance(0)
        ends = {
            view.key: view.history[-1].cause
            for view in app.client().list("a")
            if view.key != "none"
        }
    assert seen == verdicts | {"parks": "Park", "none": Finish(b"null")}
    assert ends == {"later": "requested", "parks": "parked", "conflict": "failed"}


@pytest.mark.live
async def test_a_handler_beside_functions_gets_each_message_once(ritornello_server):
    app = ritornello.App()
    client = app.client()
    received = []

    @app.handler("cart")
    async def cart(session):
        received.extend(message.name for message in session.receive())
        await asyncio.sleep(0.002)
        return Store()

    @app.sync.function
    def fill():
        for number in range(30):
            app.sync.step(app.sync.client().send, ("cart", "a"), str(number), start=b"")

    async with ritornello_server.run(app) as running:
        await fill.aio.start()
        await running.advance(0)
        assert not (await client.get(("cart", "a"))).messages
    assert received == [*map(str, range(30))]


@pytest.mark.live
def test_a_repeated_cell_replaces_its_handler_and_defaults(app, ritornello_server):
    cell = "@app.handler('a', max_active={0})\ndef handle(_): return Finish('{0}', keep='1h')"
    notebook = {"__name__": "__main__", "app": app, "Finish": Finish}
    client = app.client()
    exec(cell.format(1), notebook)  # noqa: S102
    with ritornello_server.run(app):
        exec(cell.format(2), notebook)  # noqa: S102
        assert client.get(client.new("a", after=0).id, wait=50).data == b"2"
        until_sync(lambda: client.theme("a").policy.max_active == 2)


@pytest.mark.live
def test_a_handler_for_another_apps_function_does_not_start(app, ritornello_server):
    other = ritornello.sync.App()
    other.function(name="a", max_active=3)(remove)
    app.handler("a")(remove)
    with ritornello_server.run(other):
        with pytest.raises(RequestError, match="choose another theme"), ritornello_server.run(app):
            pass
        assert other.client().theme("a").policy.max_active == 3


@pytest.mark.live
def test_a_handler_can_take_the_theme_of_a_forgotten_function(app, ritornello_server):
    retired = ritornello.sync.App()
    retired.function(name="a")(remove)
    app.handler("a")(remove)
    with ritornello_server.run(retired):
        pass
    with pytest.raises(RequestError, match="DELETE /v1/functions/a"), ritornello_server.run(app):
        pass

    urlopen(Request(f"{ritornello_server.url}/v1/functions/a", method="DELETE")).close()  # noqa: S310
    with ritornello_server.run(app) as running:
        app.client().new("a", after=0)
        running.advance(0)
        assert not [*app.client().list("a")]


@pytest.mark.live
@pytest.mark.parametrize(
    ("command", "status", "message"),
    [
        ("check shop --function parcel", 0, "handlers are not checked"),
        ("run shop:worker", 2, "define its handlers with @app.handler"),
    ],
)
def test_commands_explain_themselves(ritornello_server, tmp_path, command, status, message):
    (tmp_path / "shop.py").write_text(
        "from ritornello.sync import App, Worker\n"
        "app = App()\n"
        "app.handler('parcel')(lambda session: None)\n"
        "worker = Worker(app.client())\n"
    )
    with Shell(ritornello_server.url).begin(*command.split(), cwd=tmp_path) as process:
        assert message in process.communicate()[1]
    assert process.returncode == status
