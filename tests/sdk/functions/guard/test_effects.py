"""An effect outside of a step gets a warning with its line."""
# ruff: noqa: PLC0415, S113, S603, S607

import asyncio
import importlib
import logging
import platform
import runpy
import socket
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import aiohttp
import pytest

import ritornello.sync
from ritornello.errors import RunParked
from ritornello.functions.execution import effects
from tests.sdk.apps import connections_of
from tests.sdk.cli.commands import Shell
from tests.sdk.functions.guard.marks import assert_marked_lines_warn
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


class Provider(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # connections stay open

    def do_GET(self):
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_): ...


@contextmanager
def provider(tls=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture
def url():
    with provider() as address:
        yield f"http://{address}"


def test_effects_of_a_def_function(ritornello_server, shown, url, tmp_path):
    import requests
    import trustme

    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    app = ritornello.sync.App()

    @app.function
    def ship():
        requests.get(url)  # warns: ship uses the network outside of a step
        app.step(lambda: kept_alive.get(url).ok)
        kept_alive.get(url)  # warns: network
        requests.get(f"https://{secure}", verify=tmp_path / "ca.pem")  # warns: network
        subprocess.run(["true"], check=True)  # warns: ship starts a process
        with ThreadPoolExecutor() as pool:
            pool.submit(requests.get, url)  # warns: network

    with provider(tls) as secure, requests.Session() as kept_alive, ritornello_server.run(app):
        ship.start().result()
    assert_marked_lines_warn(test_effects_of_a_def_function, shown)


def test_effects_of_an_async_function(ritornello_server, shown, url):
    asyncio.run(cause_async_effects(ritornello_server, url))  # uvloop would hide aiohttp's send
    assert_marked_lines_warn(cause_async_effects, shown)


async def cause_async_effects(ritornello_server, url):
    import requests
    from sqlalchemy.ext.asyncio import create_async_engine

    app = ritornello.App()
    engine = create_async_engine("sqlite+aiosqlite://")

    @app.function
    async def ship():
        await app.step(insert)
        await web.get(url)  # warns: network
        await asyncio.to_thread(requests.get, url)  # warns: network
        await db.exec_driver_sql("SELECT * FROM orders")
        await db.exec_driver_sql("delete from orders")  # warns: ship writes to a database

    async def insert():
        await db.exec_driver_sql("INSERT INTO orders VALUES (1)")

    async with engine.begin() as db, aiohttp.ClientSession() as web, ritornello_server.run(app):
        await db.exec_driver_sql("CREATE TABLE orders (id)")
        await (await ship.start()).result()
    await engine.dispose()


def test_sends_like_those_of_redis(ritornello_server, shown, url, tmp_path):
    library = tmp_path / "site-packages.py"  # with this name, it counts as installed
    library.write_text("async def send(writer): writer.writelines([b'GET', b' '])")
    send = runpy.run_path(str(library))["send"]
    app = ritornello.App()

    @app.function
    async def count():
        await app.now()
        _, writer = await asyncio.open_connection("127.0.0.1", url.rpartition(":")[2])
        await send(writer)  # warns: network
        await asyncio.wait_for(send(writer), 60)  # warns: network
        await asyncio.wait_for(asyncio.create_task(send(writer)), 60)  # warns: network
        await asyncio.wait_for(asyncio.create_task(app.client().themes()), 60)
        writer.write(b"\r\n\r\n")  # warns: network
        writer.close()

    async def main():
        async with ritornello_server.run(app):
            await (await count.start()).result()

    asyncio.run(main())
    assert_marked_lines_warn(test_sends_like_those_of_redis, shown)


def test_a_worker_can_start_during_a_listener_of_sqlalchemy():
    program = """
import sqlalchemy
from ritornello.functions.execution.effects import watch_databases
sqlalchemy.event.listen(sqlalchemy.Engine, "before_cursor_execute", lambda *_: watch_databases())
sqlalchemy.create_engine("sqlite://").connect().exec_driver_sql("SELECT 1")
"""
    subprocess.run([sys.executable, "-c", program], check=True)


async def test_a_long_sleep_of_asyncio_repeats_an_effect_too(ritornello_server, shown):
    app = ritornello.App()

    @app.function
    async def remind():
        await asyncio.to_thread(subprocess.run, ["true"])  # warns: remind starts a process
        await asyncio.sleep(3600)

    async with ritornello_server.run(app):
        await (await remind.start()).result()
    assert_marked_lines_warn(test_a_long_sleep_of_asyncio_repeats_an_effect_too, shown)


def test_what_may_be_repeated_gets_no_warning(ritornello_server, shown, url, tmp_path, monkeypatch):
    import requests

    class Shipper(logging.Handler):
        def emit(self, _):
            requests.get(url)
            with ThreadPoolExecutor() as pool:
                pool.submit(requests.get, url)

    log = logging.Logger("shop")  # noqa: LOG001 - no other test shares it
    log.addHandler(Shipper())
    (tmp_path / "lazy_prices.py").write_text(f"import requests\nrequests.get({url!r})")
    monkeypatch.syspath_prepend(tmp_path)
    app = ritornello.sync.App()

    @app.function
    def without_steps(depth=0):
        requests.get(url)
        if not depth:
            without_steps.start(1)

    @app.function
    def ship():
        without_steps.start().result()
        log.error("shipped")
        importlib.import_module("lazy_prices")
        platform.architecture()  # starts a process like `platform()`, but has no cache
        app.client().themes()
        with socket.socket(type=socket.SOCK_DGRAM) as metrics:
            metrics.bind(("127.0.0.1", 0))
            metrics.connect(metrics.getsockname())
            metrics.send(b"orders:1|c")

    with ritornello_server.run(app):
        ship.start().result()
    assert not shown


def test_loguru_hides_only_the_effects_of_its_sinks(ritornello_server, shown, tmp_path):
    # These stand in for loguru's functions, of which the guard sees only the modules' names.
    source = tmp_path / "calling.py"
    source.write_text("def call(function): function()")
    emit = runpy.run_path(str(source), run_name="loguru._handler")["call"]
    catch = runpy.run_path(str(source), run_name="loguru._logger")["call"]
    app = ritornello.sync.App()

    @app.function
    def ship():
        app.now()
        emit(lambda: subprocess.call(["true"]))
        catch(lambda: subprocess.call(["true"]))  # warns: ship starts a process

    with ritornello_server.run(app):
        ship.start().result()
    assert_marked_lines_warn(test_loguru_hides_only_the_effects_of_its_sinks, shown)


@pytest.mark.parametrize("guard", ["off", "broken"])
def test_the_effect_happens_without_a_warning(ritornello_server, shown, monkeypatch, guard):
    effects.watch_sends()  # as another app would
    app = ritornello.sync.App(guard=guard != "off")
    if guard == "broken":
        monkeypatch.setattr(effects, "callers", None)

    @app.function
    def ship():
        app.now()
        return subprocess.check_output(["echo", "sent"], text=True)

    with ritornello_server.run(app):
        assert ship.start().result() == "sent\n"
    assert not shown


SHOP = """
import socket, subprocess
import django.conf, django.db, sentry_sdk
import ritornello.sync

django.conf.settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
)
django.setup()
django.db.connection.vendor  # imports the backend now, because a check has a time limit
app = ritornello.sync.App()

def start_sentry():
    sentry_sdk.init(release="1", auto_enabling_integrations=False)

@app.function
def ship():
    app.step(start_sentry)
    subprocess.run(["true"])
    with django.db.connection.execute_wrapper(lambda execute, *args: execute(*args)):
        django.db.connection.cursor().execute("CREATE TABLE IF NOT EXISTS orders (id)")
    django.db.connection.cursor().execute("DELETE FROM orders")
    app.publish("is patched", "send" in vars(socket.socket))
    app.sleep("1h")
"""
STARTS = "ship starts a process"
WRITES = "ship writes to a database"


@pytest.mark.parametrize("options", [[], ["--reload"]])
def test_only_a_developers_worker_patches_python(ritornello_cluster, tmp_path, options):
    """Sentry wraps `Popen` too: here after the guard, and in the check before it."""
    url = ritornello_cluster(1).urls[0]
    shell = Shell(url)
    (tmp_path / "shop.py").write_text(SHOP)
    app = ritornello.sync.App(url)
    ship = app.function(name="ship")(lambda: None)

    with connections_of(app), shell.begin("run", "shop:app", *options, cwd=tmp_path):
        run = ship.start()
        assert run.value("is patched", timeout=60) == bool(options)
        until_sync(lambda: "sleeps" in run.status().summary)
        effects_named = [text.partition(" outside")[0] for text in run.status().warnings]
    assert effects_named == ([STARTS, WRITES] if options else [WRITES])

    (tmp_path / "shop.py").write_text(SHOP + "start_sentry()")
    with shell.begin("check", "shop:app", cwd=tmp_path) as check:
        output, _ = check.communicate(timeout=60)
    assert f"unknown: {STARTS}" in output
    assert "shop.py, line 19" in output


HOOKS = """
import aiohttp, ritornello

app = ritornello.App()

@app.function
async def notify(url):
    async with aiohttp.request("GET", url):
        await app.now()
"""


def test_a_developers_worker_sees_sends_with_await(ritornello_server, tmp_path, url):
    (tmp_path / "hooks.py").write_text(HOOKS)
    app = ritornello.sync.App(ritornello_server.url)
    notify = app.function(name="notify")(lambda _url: None)
    worker = Shell(ritornello_server.url).begin("run", "hooks:app", "--reload", cwd=tmp_path)
    with connections_of(app), worker:
        run = notify.start(url)
        run.result(timeout=60)
        (warning,) = run.status().warnings
    assert warning.startswith("notify uses the network")


@pytest.mark.parametrize("style", ["async", "task", "thread", "sync"])
@pytest.mark.usefixtures("shown")
async def test_new_outside_a_step_parks_the_run_before_a_replay_repeats_it(
    ritornello_server, style
):
    app, mails = ritornello.App(), []

    @app.handler("mail")
    async def mail(_, to: str):
        mails.append(to)
        return ritornello.Remove()

    @app.function
    async def remind():
        with suppress(ValueError):
            if style == "async":
                await app.client().new("mail", '"ann"', after=0)
            elif style == "task":
                await asyncio.gather(app.client().new("mail", '"ann"', after=0))
            else:
                await asyncio.to_thread(app.sync.client().new, "mail", '"ann"', after=0)
        await app.sleep("1d")
        await app.sleep("1d")

    @app.sync.function
    def remind_sync():
        with suppress(Exception):
            app.sync.client().new("mail", '"ann"', after=0)
        app.sync.sleep("1d")
        app.sync.sleep("1d")

    async with ritornello_server.run(app):
        run = await (remind_sync.aio if style == "sync" else remind).start()
        with pytest.raises(RunParked, match=r"writes with app.client\(\) outside of a step"):
            await run.result()
    assert mails == ["ann"]


async def test_the_apps_client_may_write_where_no_replay_repeats_it(ritornello_server, shown):
    app, errors = ritornello.App(), [OSError()]
    client = app.client()

    @app.function
    async def ship():
        created = await app.step(client.new, "audit", after=0)
        await app.sleep("1d")
        await client.get(created.id)

    @app.function
    async def order():
        await client.new("audit", after=0)
        child = await ship.start()
        if errors:
            raise errors.pop()
        return child.id

    @app.handler("parcel")
    async def parcel(_):
        await client.new("audit", after=0)
        await app.sleep(0)
        return ritornello.Remove()

    async with ritornello_server.run(app) as running:
        await (await order.start()).result()
        await (await ship.start()).result()
        await client.new("parcel", after=0)
        await running.advance(0)
    assert ["a handler has no steps" in str(one.message) for one in shown] == [False, True]


async def test_a_write_after_a_step_is_not_done(run_to_end, ritornello_server):
    app = ritornello.App()

    @app.function
    async def ship():
        await app.step(int)
        await app.client().new("audit", after=0)

    with pytest.raises(RunParked, match=rf"writes with app.client\(\) outside .*{__file__}"):
        await run_to_end(app, ship)
    async with ritornello_server.client() as client:
        assert [session async for session in client.list("audit")] == []
