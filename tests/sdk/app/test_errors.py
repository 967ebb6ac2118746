"""A handler's failure has a reason, a traceback and a worker. Storing them costs no verdict."""

import json
import os
import socket
import sys
from itertools import takewhile

import pytest

import ritornello.sync
from ritornello import Later, Park
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server
from tests.sdk.app.state_limit import MIB, limit_the_state
from tests.sdk.cli.commands import Shell
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


def look_up(_):
    return {}["ada@example.com"]


PLACE = f"test_errors.py:{look_up.__code__.co_firstlineno + 1}"


@pytest.fixture
def app(ritornello_server):
    return ritornello.sync.App(ritornello_server.url)


def fail_once(app, server):
    """Deliver a session of `mail` once. Returns its view, and the error that `show` prints."""
    with server.run(app) as running:
        id = app.client().new("mail", "hello", after=0).id
        running.advance(0)
        return app.client().get(id), Shell(server.url).good("sessions", "show", id).errors


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("errors", [None, "type", "place", "message"])
def test_the_option_selects_what_is_stored(errors, is_async, app, ritornello_server):
    async def look_up_async(session):
        look_up(session)

    if is_async:
        app.aio.handler("mail", errors=errors)(look_up_async)
    else:
        app.handler("mail", errors=errors)(look_up)
    view, shown = fail_once(app, ritornello_server)

    reason = "KeyError" if errors == "type" else f"KeyError at {PLACE}"
    worker = f"{socket.gethostname()}:{os.getpid()}"
    assert view.history[-1].reason == reason
    assert shown.startswith(f"attempt 1 failed on the worker {worker}: {reason}\n")
    assert f'test_errors.py", line {PLACE.partition(":")[2]}, in look_up\n' in shown
    assert ("ada@example.com" in shown) == (errors == "message")
    assert "handler_attempt" not in shown


def test_a_traceback_adds_no_event(app, ritornello_server):
    app.handler("mail")(look_up)
    _, shown = fail_once(app, ritornello_server)
    assert "look_up" in shown

    events = (event.kind for event in app.client().events("mail", after=0))
    assert "published" not in takewhile(lambda kind: kind != "stored", events)


def from_a_library(_):
    json.loads("ada@example.com")


def with_a_cause(session):
    try:
        look_up(session)
    except KeyError as error:
        raise ValueError("ada@example.com") from error


def in_a_group(session):
    try:
        look_up(session)
    except KeyError as error:
        raise ExceptionGroup("ada@example.com", [error]) from None


def exits(_):
    sys.exit("ada@example.com")


def recurses(session):
    recurses(session)


@pytest.mark.parametrize(
    ("handle", "kind"),
    [
        (from_a_library, "JSONDecodeError"),
        (with_a_cause, "ValueError"),
        (in_a_group, "KeyError"),
        (exits, "SystemExit"),
        (recurses, "RecursionError"),
    ],
)
def test_the_place_is_the_programs_own_line(handle, kind, app, ritornello_server):
    app.handler("mail", errors="place")(handle)
    view, shown = fail_once(app, ritornello_server)
    assert view.history[-1].reason.startswith(f"{kind} at test_errors.py:")
    assert f"in {handle.__name__}\n" in shown
    assert "ada@example.com" not in shown
    assert len(shown) < 2_300


@pytest.mark.parametrize("error", [Park("no address"), Later(60)], ids=repr)
def test_a_raised_verdict_has_no_traceback(error, app, ritornello_server):
    @app.handler("mail", errors="message")
    def mail(_):
        raise error

    assert fail_once(app, ritornello_server)[1] == ""


def test_an_outage_stores_a_hundred_tracebacks_for_each_cause(app, ritornello_server, caplog):
    caplog.set_level("CRITICAL", "ritornello")
    app.handler("mail")(lambda session: look_up(session) if session.key is None else 1 / 0)
    client = app.client()
    with ritornello_server.run(app) as running:
        for _ in range(103):
            client.new("mail", after=0)
        running.advance(0)
        client.new("mail", key="another bug", after=0)
        running.advance(0)
        assert sum(view.size_bytes > 0 for view in client.list("mail")) == 101


def fail_on(url, token=None):
    """Let a session of theme 7 fail. Returns the error that `show` prints."""
    app = ritornello.sync.App(url, token=token)
    app.handler(7, errors="place")(look_up)
    with ritornello.sync.Client(url, token=token) as client, app.working():
        id = client.new(7, after=0).id
        until_sync(lambda: client.get(id).history)
        (end,) = client.get(id).history
    assert (end.cause, end.reason) == ("failed", f"KeyError at {PLACE}")
    return Shell(url).good("sessions", "show", id).errors


def test_a_token_for_one_theme_is_enough(tmp_path, monkeypatch):
    token = new_token()
    monkeypatch.setenv("RITORNELLO_TOKEN", token)
    tokens = entry(token, "worker", '["operate"]', "themes = [7]")
    with in_a_thread(server(tmp_path, tokens=tokens)) as node:
        assert "in look_up" in fail_on(node.url, token)


def test_no_line_of_an_error_looks_like_a_heading(app, ritornello_server):
    @app.handler("mail", errors="message")
    def forge(_):
        raise ValueError("no\nattempt 9 failed on the worker w: Forged")

    _, shown = fail_once(app, ritornello_server)
    assert "\n    attempt 9 failed" in shown


def test_the_cli_shows_the_traceback_of_an_example(tmp_path):
    with in_a_thread(server(tmp_path)) as node, ritornello.sync.Client(node.url) as client:
        ids = []
        for _ in range(2):
            held = client.new(7)
            held.store("1h", reason=f"KeyError at {PLACE}", cause="failed")
            ids.append(held.id)
        shell = Shell(node.url)
        assert "read the worker's log" in shell.good("sessions", "show", ids[0]).errors

        fail_on(node.url)
        for command in (("show", ids[0]), ("count", "7")):
            errors = shell.good("sessions", *command).errors
            assert "for example, in session" in errors
            assert "in look_up" in errors


def test_a_full_cluster_gets_only_the_reason(app, ritornello_server):
    app.handler("mail", errors="place")(look_up)
    with ritornello_server.sync_client() as client:
        for _ in range(40):
            client.new("ballast", bytes(MIB // 2), after="1d")
        ids = [client.new("mail", after=0).id for _ in range(20)]
        limit_the_state(ritornello_server.url, 16 * MIB)

        with ritornello_server.run(app) as running:
            running.advance(0)
            for view in map(client.get, ids):
                assert [end.reason for end in view.history] == [f"KeyError at {PLACE}"]
                assert view.size_bytes == 0


def test_the_verdict_does_not_wait_for_the_traceback(app, ritornello_server):
    app.handler("mail")(look_up)
    with ritornello_server.faults.withhold(5, of="publish") as fault:
        view, shown = fail_once(app, ritornello_server)
        assert fault.happened == 1
    assert view.history[-1].reason == f"KeyError at {PLACE}"
    assert "in look_up" in shown
