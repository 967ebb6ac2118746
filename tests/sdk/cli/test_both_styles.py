"""The commands with an app that has `def` and `async def` functions."""

import signal

import pytest

from tests.sdk.cli.commands import LONG_S
from tests.sdk.cli.programs import WITH_THREADS, press_ctrl_c, wait_for_line

pytestmark = pytest.mark.live

MORE = """
import asyncio
aio = app.aio

async def begin_on_loop(seconds):
    print("begun on the loop\\n", end="", flush=True)
    await asyncio.sleep(seconds) if seconds > 0 else time.sleep(-seconds)

@aio.function(name=work.__name__ + "_loop")
async def other(seconds: float) -> None:
    await aio.step(begin_on_loop, seconds)
"""


@pytest.fixture
def program(program):
    program.write(WITH_THREADS, MORE)
    return program


def start_on_loop(program, client, seconds):
    name = f"{program.name}_loop"
    return client.new(name, f'{{"function": "{name}", "args": [{seconds}]}}', after=0).id


@pytest.mark.parametrize("options", [(), ("--processes", "2")], ids=["one", "several"])
def test_a_signal_lets_runs_of_both_kinds_finish(program, client, options):
    runs = [program.start("order-1", 1), start_on_loop(program, client, 1)]
    with program.run(*options) as process:
        wait_for_line(process, "begun")
        wait_for_line(process, "begun")
        process.send_signal(signal.SIGTERM)
        assert process.wait(LONG_S) == 0
    assert [client.get(one).phase for one in runs] == ["done", "done"]


@pytest.mark.parametrize("grace", ["0.2", "60"], ids=["grace", "second signal"])
def test_unfinished_runs_of_both_kinds_are_returned(program, client, grace):
    runs = [program.start("order-1", 60), start_on_loop(program, client, 60)]
    with program.run("--grace", grace) as process:
        wait_for_line(process, "begun")
        wait_for_line(process, "begun")
        press_ctrl_c(process)
        wait_for_line(process, "waiting")
        if grace == "60":
            press_ctrl_c(process)
        wait_for_line(process, "^unfinished runs, returned .*: 2$")
        assert process.wait(LONG_S) == 130
    for view in map(client.get, runs):
        assert (view.phase, view.attempts, view.history[0].cause) == ("ready", 0, "shutdown")


def test_a_blocked_event_loop_does_not_delay_def_functions(program, client):
    blocker = start_on_loop(program, client, -60)
    with program.run() as process:
        wait_for_line(process, "begun on the loop")
        run = program.start("order-1", 0)
        assert client.get(run, wait=30).phase == "done"
        assert client.get(blocker).phase == "active"


def test_check_finds_the_one_app_of_a_module_with_both_views(program, client, shell):
    program.start("order-1", 0)
    start_on_loop(program, client, 0)
    own = "--function", program.name, "--function", f"{program.name}_loop"  # the server is shared
    with shell.begin("check", "shop", *own, cwd=program.file.parent) as process:
        assert process.wait(LONG_S) == 0
        said = process.stdout.read()
    assert f"{program.name}: " in said
    assert f"{program.name}_loop: " in said
