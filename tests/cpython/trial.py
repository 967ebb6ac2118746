"""Runs one body: in plain asyncio, or as a function with a replay."""

import asyncio
import traceback
from dataclasses import dataclass, field
from unittest.mock import patch

import ritornello
from ritornello.functions.event_loop.timers import Timers
from ritornello.runs.records import Alarm
from ritornello.testing import LocalServer
from tests.cpython.bodies import Body
from tests.sdk.functions.working import until, working

PATIENCE_S = 30  # the longest bodies take a few seconds


@dataclass
class Activation:
    """The events of one activation."""

    has_passed: bool = False
    error: str = ""
    fired: list[Alarm] = field(default_factory=list)  # timers, in their order
    unrecorded: list[Alarm] = field(default_factory=list)  # timers that the journal did not have


async def plain(body: Body) -> None:
    """Run a body without Ritornello, and raise its error."""
    await asyncio.wait_for(asyncio.create_task(body.run()), PATIENCE_S)


async def durable(body: Body) -> int:
    """Run a body as a function, and replay it. Returns the number of replayed timers.

    The worker is a usual one, and the clock runs. `server.run` would skip long timers.
    """
    activations: list[Activation] = []
    fire = Timers.fire

    def note_and_fire(timers, wait):
        activations[-1].fired.append(wait.alarm)
        if wait.alarm not in timers._activation.journal.timers:  # noqa: SLF001 - no public face
            activations[-1].unrecorded.append(wait.alarm)
        fire(timers, wait)

    with LocalServer() as server, patch.object(Timers, "fire", note_and_fire):
        app = ritornello.App(server.url)

        @app.function(max_attempts=1, keep="1d")
        async def function() -> None:
            activations.append(activation := Activation())
            try:
                await body.run()
            except BaseException:
                activation.error = traceback.format_exc()
                raise
            activation.has_passed = True
            await app.sleep("1h")

        async with await app._opened(), working(app):  # closes the client before the server  # noqa: SLF001
            run = await function.start()
            await _expect("stored", app, run, activations)
            await asyncio.to_thread(server.clock.advance, "1h")
            await _expect("done", app, run, activations)

    assert [one.has_passed for one in activations] == [True, True], activations
    first, replay = activations
    assert replay.fired == first.fired, f"the timers were {first.fired}, then {replay.fired}"
    assert not replay.unrecorded, f"the replay has waited for the timers {replay.unrecorded}"
    return len(replay.fired)


async def _expect(
    phase: str, app: ritornello.App, run: ritornello.Run, activations: list[Activation]
) -> None:
    found = await until(app, run, lambda one: one.phase in {phase, "parked"}, PATIENCE_S)
    last = activations[-1]
    assert last.has_passed, f"in activation {len(activations)}:\n{last.error}"
    assert found.phase == phase, f"after activation {len(activations)}: {await run.status()}"
