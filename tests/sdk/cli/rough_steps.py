"""Programs with steps that harm their process."""

import pytest

from tests.support.waiting import until_sync

# A run does the deed with the number of its argument. After each deed, it says that it is done.
HEAD = """
import asyncio, ctypes, multiprocessing, os, resource, signal, subprocess, sys, time
import ritornello, ritornello.sync

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

def throw(error, *held):
    raise error

def do(number):
    print(f"begun {{os.getpid()}}\\n", end="", flush=True)
    return DEEDS[int(number)]()

options = ritornello.Options(close_s=1)
"""
KINDS = {
    "loop": """
app = ritornello.App(options=options)

@app.function(name="run_{theme}", max_attempts=1)
async def work(number: float) -> None:
    await app.step(do, number)
""",
    "threads": """
app = ritornello.sync.App(options=options)

@app.function(name="run_{theme}", max_attempts=1)
def work(number: float) -> None:
    app.step(do, number)
""",
}
both = pytest.mark.parametrize("kind", KINDS)


def write(program, kind, *deeds):
    program.write(HEAD + KINDS[kind], f"DEEDS = [{', '.join(f'lambda: {one}' for one in deeds)}]\n")


def ended(client, run):
    """Wait until a run is done or parked."""
    until_sync(lambda: client.get(run).phase in {"done", "parked"})
    return client.get(run)
