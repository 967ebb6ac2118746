"""The state depends only on the applied batches.

`make lint` checks the imports of the state machine. These tests check that it uses no clock,
randomness, file or socket at run time, not even through the imported modules, and that its answers
do not depend on the process.
"""

from collections.abc import Iterator
from itertools import count

import pytest

from ritornello_state import Applied, StateMachine, load
from ritornello_state.operations import SetLimits, SetPolicy
from tests.state.disk import whole
from tests.state.driver import Driver
from tests.state.processes import APPLY, READ, batches, run

# The modules that `ritornello_state` may import, because they have no side effects at run time.
ALLOWED = {
    *("__future__", "array", "bisect", "collections", "dataclasses", "enum", "functools"),
    *("hashlib", "heapq", "itertools", "msgpack", "operator", "re", "sys", "types", "typing"),
}

FORBID = """
import builtins, io, os, random, socket, threading, time, _thread

def forbid(owner, name):
    def refuse(*_args, **_kwargs):
        raise AssertionError(f"{owner.__name__}.{name} was used")
    setattr(owner, name, refuse)

for owner, names in {
    builtins: ("open", "input", "print", "__import__", "eval", "exec", "compile"),
    io: ("open", "FileIO"),
    os: (
        "urandom", "open", "read", "write", "getpid", "getenv", "listdir", "stat", "times",
        "fork", "system", "getrandom", "putenv", "scandir",
    ),
    random: ("random", "randrange", "randint", "getrandbits", "choice", "seed", "Random"),
    socket: ("socket", "create_connection", "getaddrinfo", "gethostname"),
    time: (
        "time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns",
        "process_time", "sleep", "localtime", "gmtime", "clock_gettime", "strftime",
    ),
    _thread: ("start_new_thread",),
    threading: ("Thread", "Lock", "RLock", "local"),
}.items():
    for name in names:
        forbid(owner, name)

# Patches do not affect C code, but audit hooks report its calls.
def audit(event, arguments):
    if event.split(".")[0] in {"open", "os", "socket", "subprocess", "time", "import"}:
        raise AssertionError(f"{event} {arguments}")

sys.addaudithook(audit)
"""

IMPORTED = """
import sys, typing
import ritornello_state
used = set()
for name, module in list(sys.modules.items()):
    if name.partition(".")[0] == "ritornello_state":
        for name, value in vars(module).items():
            is_module = isinstance(value, type(sys))
            owner = value.__name__ if is_module else getattr(value, "__module__", None)
            is_own = isinstance(value, typing.TypeVar)  # if compiled, it names `importlib`
            if isinstance(owner, str) and not name.startswith("__") and not is_own:
                used.add(owner.split(".")[0].lstrip("_"))
assert "asyncio" not in sys.modules and "socket" not in sys.modules
assert "random" not in sys.modules and "threading" not in sys.modules
print(*sorted(used))
"""


CYCLES = """
import gc

machine = StateMachine()
for index, batch in enumerate(batches, 1):
    if index == 20:
        gc.collect()
        gc.disable()
        gc.set_debug(gc.DEBUG_SAVEALL)
    machine.apply(index, batch)
gc.collect()
left = [one for one in gc.garbage if type(one).__module__.startswith("ritornello_state.")]
assert not left, left[:5]
"""


def answers(seed: int) -> Iterator[Applied]:
    """The answers of a new machine to the batches of a seed."""
    return map(StateMachine().apply, count(1), batches(seed))


@pytest.mark.live
def test_all_processes_give_the_same_answers() -> None:
    expected = run(READ + APPLY)
    assert expected.count("\n") == len(batches(1))
    for hash_seed in ("1", "2"):
        assert run(READ + APPLY, hash_seed=hash_seed) == expected
    assert run(READ + FORBID + APPLY) == expected
    # With -OO, Python removes assert statements.
    assert run(READ + APPLY, "-OO") == expected
    # -X dev enables all warnings and checks of the allocators; -bb forbids comparing bytes and str.
    assert run(READ + APPLY, "-W", "error", "-X", "dev", "-bb") == expected


@pytest.mark.live
def test_only_pure_modules_are_imported() -> None:
    used = set(run(IMPORTED).split())
    assert {"msgpack", "ritornello_state"} <= used
    assert used <= {*ALLOWED, "ritornello_state", "builtins", "abc", "blake2"}


@pytest.mark.live
def test_the_machine_creates_no_reference_cycles() -> None:
    """A node excludes the machine's records from garbage collection, so cycles would leak."""
    run(READ + CYCLES)


@pytest.mark.slow
def test_machines_share_no_global_state() -> None:
    """Machines that take turns give the same answers as machines that run one after the other."""
    taking_turns = list(zip(answers(1), answers(2), strict=True))
    assert taking_turns == list(zip(list(answers(1)), list(answers(2)), strict=True))


@pytest.mark.slow
def test_after_a_reload_only_the_first_batch_may_wake_more_themes() -> None:
    original = StateMachine()
    for index, batch in enumerate(batches(1)[:150], 1):
        original.apply(index, batch)
    loaded = load(whole(original))
    was_first_applied = False
    for index, batch in enumerate(batches(1)[150:], 151):
        applied, again = original.apply(index, batch), loaded.apply(index, batch)
        if was_first_applied:
            assert again == applied
        was_first_applied = was_first_applied or (again.failure is None and not again.duplicate)


def test_no_answer_depends_on_a_unicode_version() -> None:
    # Answers are part of the state, so they must not use `repr`.
    # Which characters `repr` escapes depends on the Python version (U+1FAE8 is new in 3.12).
    def answer(character: str) -> str:
        driver = Driver()
        settings = ((character, 1),)
        return ",".join(map(str, driver.results(SetPolicy(1, settings), SetLimits(settings))))

    printable, private = "\u00e9", "\ue000"
    assert printable.isprintable()
    assert not private.isprintable()
    assert answer(printable).count(printable) == answer(private).count(private)
