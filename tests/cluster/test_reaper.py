"""The reaper stores stale sessions, and sessions of the node's earlier incarnations."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from ritornello_cluster.failures import Stopping, TooLarge
from ritornello_cluster.reaper import Reaper, Submit
from ritornello_state import LIMITS, Cause, Phase, Result
from ritornello_state.codec import decode, plain
from ritornello_state.errors import LimitExceeded, NotStale, Overloaded
from ritornello_state.operations import New, Operation, Release, SetLimits, Store, Tick, Touch
from tests.simulation.world import VirtualHost, World
from tests.state.driver import Driver

PAGE = 2
REASON = "its node started again"


def reaper_with(submit: Submit, page: int = PAGE) -> Reaper:
    host = VirtualHost(World(1))
    return Reaper(host.time, submit, page=page, grace_ms=0, grace_max_ms=0)


@dataclass(frozen=True)
class Asked:
    """An operation that waits for its answer."""

    encoded: bytes
    then: Callable[[Result], object]


class Bench:
    """A reaper whose operations a test answers by hand."""

    def __init__(self, page: int = PAGE) -> None:
        self.asked: list[Asked] = []
        self.reaper = reaper_with(lambda *asked: self.asked.append(Asked(*asked)), page)
        self.listed = 0

    def earlier(self) -> Iterator[bytes]:
        self.listed += 1
        return iter([b"n/1/a", b"n/1/b"])

    def release(self) -> bool:
        return self.reaper.release(self.earlier)

    def answer(self, result: Result) -> None:
        asked, self.asked = self.asked, []
        for one in asked:
            one.then(result)

    def assert_asks(self, *operations: Operation) -> None:
        assert [decode(one.encoded) for one in self.asked] == list(map(plain, operations))


class StateBench:
    """A reaper and a state machine. The reaper's operations are applied when `answer` is called."""

    def __init__(self, page: int = PAGE) -> None:
        self.driver = Driver()
        self.waiting: list[Asked] = []
        self.reaper = reaper_with(lambda *asked: self.waiting.append(Asked(*asked)), page)

    def earlier(self) -> Iterator[bytes]:
        return iter([one for one in self.driver.machine.consumers() if one.startswith(b"n/1/")])

    def answer(self) -> None:
        while self.waiting:
            asked = self.waiting.pop(0)
            asked.then(self.driver.do(asked.encoded))

    def release_all(self) -> None:
        for _ in range(10):
            if not self.reaper.release(self.earlier):
                return
            self.answer()
        raise AssertionError("the reaper does not finish")

    def active(self) -> list[int]:
        sessions = self.driver.machine.sessions()
        return [one.session_id for one in sessions if one.phase is Phase.ACTIVE]


def released(consumer: bytes, count: int = PAGE) -> Release:
    return Release(consumer, count, Cause.DISCONNECTED, REASON)


# Consumers of earlier incarnations


def test_consumers_are_released_one_after_the_other_in_pages() -> None:
    bench = Bench()
    assert bench.release()
    bench.assert_asks(released(b"n/1/a"))
    assert bench.release()
    bench.assert_asks(released(b"n/1/a"))  # no second release before the first is answered
    bench.answer(3)
    bench.assert_asks(released(b"n/1/a"))
    bench.answer(1)
    bench.assert_asks(released(b"n/1/a"))
    bench.answer(0)
    bench.assert_asks(released(b"n/1/b"))
    assert bench.release()
    bench.answer(0)
    bench.assert_asks()
    assert not bench.release()
    assert bench.listed == 1
    assert bench.reaper.reaped == 0, "the released sessions were not stale"


def test_nothing_is_released_without_consumers() -> None:
    bench = Bench()
    assert not bench.reaper.release(lambda: iter(()))
    bench.assert_asks()


def test_a_failed_release_is_retried() -> None:
    for failure in (Overloaded(100), Stopping(was_sent=True, reason="it must")):
        bench = Bench()
        bench.release()
        bench.answer(failure)
        bench.assert_asks()
        assert bench.release(), "the other consumer was forgotten"
        bench.assert_asks(released(b"n/1/b"))
        bench.answer(0)
        assert bench.release(), "a consumer whose release failed was forgotten"
        assert bench.release()
        bench.assert_asks(released(b"n/1/a"))
        bench.answer(0)
        bench.answer(0)
        assert not bench.release()
        assert bench.listed == 2


def test_an_immediate_refusal_is_not_retried_at_once() -> None:
    asked: list[bytes] = []

    def refuse(encoded: bytes, then: Callable[[Result], object]) -> None:
        asked.append(encoded)
        then(Overloaded(100))

    reaper = reaper_with(refuse)
    many = [b"n/1/%d" % number for number in range(10_000)]
    assert reaper.release(lambda: iter(many))
    assert len(asked) == 1
    assert reaper.release(lambda: iter(many))
    assert len(asked) == 2


def test_a_consumer_that_cannot_be_released_is_left_to_its_lease() -> None:
    bench = Bench()
    bench.release()
    bench.answer(TooLarge(2, 1))
    bench.release()
    bench.answer(TooLarge(2, 1))
    assert not bench.release()
    assert bench.listed == 1


def test_a_page_is_no_larger_than_the_state_machine_allows() -> None:
    bench = Bench(page=1_000_000)
    bench.release()
    bench.assert_asks(released(b"n/1/a", LIMITS.acquire_count))
    bench.answer(LimitExceeded("acquire_count", LIMITS.acquire_count, 3))
    bench.release()
    bench.assert_asks(released(b"n/1/a", 3))
    bench.answer(0)
    bench.assert_asks(released(b"n/1/b", 3))


def test_consumers_are_listed_again_after_the_state_was_replaced() -> None:
    bench = Bench()
    bench.release()
    bench.reaper.list_again()
    assert bench.release(), "one release is still pending"
    bench.answer(5)
    bench.assert_asks()
    assert bench.release()
    assert bench.listed == 2
    bench.assert_asks(released(b"n/1/a"))


def test_only_consumers_of_earlier_incarnations_are_released() -> None:
    bench = StateBench()
    for consumer in (b"n/1/a", b"n/2/a", b"n/1/b", b"m/1/a"):
        bench.driver.results(*(New(7, consumer=consumer) for _ in range(5)))
    bench.driver.succeed(SetLimits((("acquire_count", 1),)))
    bench.release_all()
    assert bench.active() == [*range(6, 11), *range(16, 21)]
    session = bench.driver.machine.session(1)
    assert session is not None
    assert [(one.cause, one.reason) for one in session.history] == [(Cause.DISCONNECTED, REASON)]
    assert session.touched_ms == session.created_ms


def test_a_session_that_is_resumed_during_the_release_stays_active() -> None:
    bench = StateBench(page=1)
    bench.driver.results(*(New(7, consumer=b"n/1/a") for _ in range(4)))
    assert bench.reaper.release(bench.earlier)
    # Other consumers resume two sessions before the release is applied.
    bench.driver.results(Touch(1, 1, b"n/2/a"), Touch(3, 1, b"m/1/a"))
    bench.answer()
    bench.release_all()
    assert bench.active() == [1, 3]


# Stale sessions


def test_stale_sessions_are_stored_in_pages() -> None:
    bench = StateBench()
    bench.driver.results(*(New(7) for _ in range(3)))
    bench.driver.advance(60_000)
    bench.reaper.give_grace(0)
    bench.reaper.check_leases(bench.driver.machine)
    assert len(bench.waiting) == PAGE
    bench.reaper.check_leases(bench.driver.machine)
    assert len(bench.waiting) == PAGE, "the next page waits until the first page is answered"
    bench.answer()
    bench.reaper.check_leases(bench.driver.machine)
    bench.answer()
    assert bench.active() == []
    assert bench.reaper.reaped == 3


def test_releasing_and_reaping_do_not_wait_for_each_other() -> None:
    bench = StateBench()
    bench.driver.results(New(7, consumer=b"n/1/a"), New(7))
    bench.driver.advance(60_000)
    bench.reaper.give_grace(0)
    assert bench.reaper.release(bench.earlier)
    bench.reaper.check_leases(bench.driver.machine)
    kinds = [decode(one.encoded)[0] for one in bench.waiting]
    assert kinds == [Release.code, Store.code, Store.code]
    bench.answer()  # one of the two stale sessions was already released
    assert bench.active() == []
    assert bench.reaper.reaped == 1


def test_a_session_with_a_late_heartbeat_is_not_counted() -> None:
    bench = Bench()
    driver = Driver()
    driver.results(New(7), Tick(60_000))
    bench.reaper.give_grace(0)
    bench.reaper.check_leases(driver.machine)
    bench.assert_asks(Store(1, 1, cause=Cause.STALE))
    bench.answer(NotStale(1, 90_000))
    assert bench.reaper.reaped == 0
