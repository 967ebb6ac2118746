"""The command `ritornello runs follow`."""

import pytest

import ritornello.sync
from ritornello.testing import LocalServer
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


def test_output_is_printed_as_text(ritornello_server: LocalServer) -> None:
    app, shell = ritornello.sync.App(), Shell(ritornello_server.url)

    @app.function
    def chat(*, floods: bool) -> None:
        for chunk in ["x" * 60_000] * 20 * floods + ["Hel", "lo\x1b[2J\r", {"done": 1}, "a\tb"]:
            app.emit(chunk)

    with ritornello_server.run(app):
        chat.start(floods=False, key="a").result()
        chat.start(floods=True, key="b").result()
    assert shell.good("runs", "follow", "chat/a").out == 'Hello\ufffd[2J\ufffd\n{"done":1}\na\tb\n'
    assert shell.good("runs", "follow", "chat/b").errors == "ritornello: [3 chunks missed]\n"
    lines = shell.good("--json", "runs", "follow", "chat/b").out.splitlines()
    assert (lines[0], lines[-2]) == ('{"missed":3}', '{"chunk":{"done":1}}')
    assert "chat/c" in shell("runs", "follow", "chat/c").errors


def test_half_an_answer_is_not_taken_for_all(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def chat() -> None:
        app.emit("Hel")
        raise ritornello.Park("no credit")

    with ritornello_server.run(app), pytest.raises(ritornello.errors.RunParked):
        chat.start(key="a").result()
    done = Shell(ritornello_server.url).good("runs", "follow", "chat/a")
    assert (done.out, done.errors) == ("Hel\n", "ritornello: the run is parked\n")
