"""`ritornello run` with an S3 server that does not answer."""

import signal
import socket

import pytest

from tests.sdk.cli.commands import LONG_S
from tests.sdk.functions.s3_server import use

pytestmark = pytest.mark.live


WITH_A_LOOP = """
import ritornello
app = ritornello.App(options=ritornello.Options(close_s=2))

@app.function(name="run_{theme}")
async def export(_: float) -> None:
    await app.step("large".ljust, 2_000_000)
"""
WITH_THREADS = """
import ritornello.sync
app = ritornello.sync.App(options=ritornello.Options(close_s=2))

@app.function(name="run_{theme}")
def export(_: float) -> None:
    app.step("large".ljust, 2_000_000)
"""


@pytest.mark.parametrize("text", [WITH_A_LOOP, WITH_THREADS], ids=["loop", "threads"])
def test_a_silent_store_does_not_hold_a_worker_that_stops(
    program, client, monkeypatch, text
) -> None:
    program.write(text)
    run = program.start("order-1", 0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(LONG_S)
        use(monkeypatch, f"http://127.0.0.1:{silent.getsockname()[1]}", "worker")
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", "100")  # the write outlasts the test
        monkeypatch.setenv("RITORNELLO_LARGE_VALUES", "s3://shop")
        with program.run("--grace", "0.2") as process, silent.accept()[0]:
            process.send_signal(signal.SIGTERM)
            assert process.wait(LONG_S) == 130
    view = client.get(run)
    assert (view.phase, view.attempts, view.history[0].cause) == ("ready", 0, "shutdown")
