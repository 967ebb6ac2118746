"""The order of a keeper's jobs, while runs end all the time."""

from types import SimpleNamespace

import pytest

from ritornello_cluster.history.keeper import HistorySettings, Keeper
from ritornello_cluster.history.writer import Writer
from ritornello_state import Applied
from ritornello_state.ended import End, Ended
from ritornello_state.limits import KIB, MIB, MINUTE_MS
from ritornello_state.policy import History
from ritornello_state.transitions import Phase


class Busy:
    """A node on which runs end during each job, so that details expire between any two jobs."""

    def __init__(self, size_bytes, job_ms):
        self.machine = SimpleNamespace(
            applied_index=0, now_ms=0, knows_declarations=True, deletions=lambda: iter(())
        )
        host = SimpleNamespace(time=lambda: self.machine.now_ms / 1000)
        self.job_ms, self.jobs, self.writer = job_ms, [], Writer(None, "owner")
        settings = HistorySettings(size_bytes=size_bytes)
        self.keeper = Keeper(
            self.machine, self.writer, lambda *job: self.jobs.append(job), host, settings
        )

    def end(self, details, data):
        machine = self.machine
        machine.applied_index += 1
        run = (End.FINISHED, machine.applied_index, 7, "", None, "", 0, machine.now_ms)
        held = (Phase.ACTIVE, True, 1, (), (), (), ())
        ended = Ended(*run, *held, data, keep_ms=1, details=details, trace=b"")
        self.keeper.add(Applied(machine.applied_index, (), ended=(ended,)))

    def step(self):
        self.end(History.KEEP, b"expires")
        self.end(History.FULL, bytes(20 * KIB))
        self.machine.now_ms += self.job_ms
        if self.jobs:
            job, then = self.jobs.pop()
            then(job())
        self.keeper.check()


@pytest.fixture
def busy(request):
    node = Busy(*request.param)
    yield node
    node.writer.close()


@pytest.mark.parametrize("busy", [(MIB, 100)], indirect=True)
def test_the_budget_holds_while_details_expire(busy):
    for _ in range(150):
        busy.step()
    assert busy.keeper.status().size_bytes < 2 * MIB


@pytest.mark.parametrize("busy", [(1, MINUTE_MS + 1)], indirect=True)
def test_a_read_waits_for_one_step_of_endless_tidying(busy):
    for _ in range(10):
        busy.step()
    busy.job_ms, found = 1, []
    busy.keeper.ask(lambda _: "read", found.append)
    for _ in range(3):
        busy.step()
    assert found == ["read"]
