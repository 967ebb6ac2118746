"""The engine relies on some private parts of PySyncObj. PySyncObj must never unpickle data."""

import hashlib
import inspect
import pickle
import re
from collections.abc import Callable

import pysyncobj.pickle
import pytest
from pysyncobj import syncobj

from ritornello_cluster.consensus import engine
from ritornello_cluster.consensus.engine import (
    LIBRARY_SHA256,
    LIBRARY_VERSION,
    WrongLibraryError,
    check_command,
    check_library,
)
from ritornello_cluster.consensus.log import NO_OP
from ritornello_state import encode, encode_batch
from ritornello_state.operations import Barrier
from tests.simulation.cluster import simulate

# Mangled names of private methods that the engine overrides or calls.
PRIVATE_METHODS = (
    "_SyncObj__connectedToAnyone",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__applyLogEntries",
    "_SyncObj__tryLogCompaction",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__sendNextNodeIdx",
    "_checkCommandsToApply",
)


def test_the_installed_library_is_the_expected_one() -> None:
    check_library()
    source = inspect.getsource(syncobj)
    assert syncobj.VERSION == LIBRARY_VERSION
    assert hashlib.sha256(source.encode()).hexdigest() == LIBRARY_SHA256


def test_another_version_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(syncobj, "VERSION", "0.3.18")
    with pytest.raises(WrongLibraryError, match=r"0\.3\.17 is required, but this is 0\.3\.18"):
        check_library()


def test_another_source_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "LIBRARY_SHA256", "0" * 64)
    with pytest.raises(WrongLibraryError, match="its source has SHA-256"):
        check_library()


@pytest.mark.parametrize("name", PRIVATE_METHODS)
def test_private_methods_exist_and_are_called_by_the_library(name: str) -> None:
    assert callable(getattr(syncobj.SyncObj, name))
    assert name in vars(engine._Raft)  # noqa: SLF001
    called = "self." + name.removeprefix("_SyncObj")
    assert called in inspect.getsource(syncobj)


def test_the_library_steps_down_as_the_engine_does() -> None:
    assert callable(syncobj.SyncObj._SyncObj__setState)  # noqa: SLF001
    source = inspect.getsource(syncobj.SyncObj._onTick)  # noqa: SLF001
    assert re.search(r"__setState\(_RAFT_STATE.FOLLOWER\)\s+self.__raftLeader = None", source)


def test_batches_are_valid_commands() -> None:
    assert check_command(encode_batch("a", 1, 0, 0, [encode(Barrier())]))
    assert check_command(NO_OP)
    for first in range(engine.FIRST_BYTE_MIN):
        assert not check_command(bytes((first, 1)))


@pytest.mark.slow
def test_the_library_unpickles_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    reached: list[str] = []  # calls, since the library may hide the exception

    def refuse(name: str) -> Callable[..., None]:
        def refused(*_: object, **__: object) -> None:
            reached.append(name)
            raise AssertionError(name)

        return refused

    for module in (pickle, pysyncobj.pickle, pysyncobj.pickle.pickle):
        for name in ("loads", "load", "dumps", "dump"):
            monkeypatch.setattr(module, name, refuse(name))
    # Simulate until one run has had elections, batches, power cuts, checkpoints and snapshots.
    outcomes = map(simulate, range(32, 56))
    assert any(
        one.acknowledged
        and one.checkpoints
        and one.installs
        and one.terms > 1
        and {"power", "power_all"} & one.faults.keys()
        for one in outcomes
    )
    assert not reached
