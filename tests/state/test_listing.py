"""Lists the sessions of a theme in pages, while sessions are created and removed."""

from collections.abc import Iterable
from random import Random

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule

from ritornello_state import StateMachine, load
from ritornello_state.containers import id_index
from ritornello_state.containers.id_index import IdIndex
from ritornello_state.operations import New, Operation, Pause, Remove, Resume
from tests.state.driver import Driver, everything
from tests.state.model_run import Run
from tests.state.model_steps import Writer
from tests.suite.tiers import slow_except

THEME = 7


def removals(ids: Iterable[int]) -> list[Operation]:
    return [Remove(session_id, None) for session_id in ids]


def listing(machine: StateMachine, theme: int = THEME, page: int = 10_000) -> list[int]:
    """The ids of all sessions of a theme, listed page after page."""
    found: list[int] = []
    after: int | None = 0
    while after is not None:
        sessions, after = machine.listed(theme, after, page)
        assert len(sessions) <= page
        found += [session.session_id for session in sessions]
    return found


def expected(machine: StateMachine, theme: int = THEME) -> list[int]:
    """The ids that `listing` must return, found by checking all sessions."""
    return sorted(
        session.session_id for session in machine.sessions() if session.theme.theme_id == theme
    )


def themes(machine: StateMachine) -> set[int]:
    return {theme.theme_id for theme in machine.themes()} | {THEME}


# The roll


@pytest.fixture(params=[4, 1024])
def block_ids(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    """The block size of the roll: a small size, for many blocks, and the real size."""
    size: int = request.param
    monkeypatch.setattr(id_index, "_BLOCK_IDS", size)
    return size


class RollMachine(RuleBasedStateMachine):
    """Checks a `IdIndex` with small blocks against `known`, the list of existing ids."""

    def __init__(self) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(id_index, "_BLOCK_IDS", 3)
        self.patch.setattr(id_index, "_SPARE_IDS", 2)
        self.patch.setattr(id_index, "_TIDY_BLOCKS", 2)
        self.id_index = IdIndex()
        self.known: list[int] = []
        self.gone: set[int] = set()
        self.last = 0

    def teardown(self) -> None:
        self.patch.undo()

    @rule(count=st.integers(1, 8), step=st.integers(1, 3))
    def append(self, count: int, step: int) -> None:
        for _ in range(count):
            self.last += step
            self.id_index.append(self.last)
            self.known.append(self.last)

    @rule(items=st.lists(st.integers(1, 60), unique=True, max_size=12))
    def add_all(self, items: list[int]) -> None:
        new = [item for item in items if item not in self.gone and item not in self.known]
        self.id_index.add_all(new)
        self.known = sorted(self.known + new)
        self.last = max([self.last, *new])

    @rule(data=st.data(), count=st.integers(1, 8))
    @precondition(lambda self: self.known)
    def remove(self, data: st.DataObject, count: int) -> None:
        start = data.draw(st.integers(0, len(self.known) - 1))
        self.gone.update(self.known[start : start + count])
        del self.known[start : start + count]

    @rule(data=st.data())
    def cut(self, data: st.DataObject) -> None:
        self.last = data.draw(st.integers(max(0, self.last - 8), self.last))
        self.id_index.truncate(self.last)
        self.known = [one for one in self.known if one <= self.last]
        self.gone = {one for one in self.gone if one <= self.last}

    @rule()
    def tidy(self) -> None:
        before = len(self.id_index)
        is_more = self.id_index.tidy(len(self.known), set(self.known).__contains__)
        assert is_more == (len(self.id_index) > 3 * len(self.known) + 2)
        assert len(self.id_index) <= before

    @rule()
    def tidy_to_the_end(self) -> None:
        for _ in range(len(self.id_index) + 2):
            if not self.id_index.tidy(len(self.known), set(self.known).__contains__):
                break
        assert len(self.id_index) <= 3 * len(self.known) + 2

    @rule(page=st.integers(1, 10))
    def read(self, page: int) -> None:
        found: list[int] = []
        while True:
            part = self.id_index.after(found[-1] if found else 0, page)
            found += part
            if len(part) < page:
                break
        assert found == sorted(set(found))
        assert len(found) == len(self.id_index)
        assert [one for one in found if one in self.known] == self.known
        assert set(found) <= {*self.known, *self.gone}

    @rule(start=st.integers(0, 80), page=st.integers(0, 10))
    def read_from(self, start: int, page: int) -> None:
        everything_above = [one for one in self.id_index.after(0, 10_000) if one > start]
        assert self.id_index.after(start, page) == everything_above[:page]
        everything_below = [one for one in self.id_index.after(0, 10_000) if one < start]
        assert self.id_index.before(start, page) == everything_below[::-1][:page]


TestRoll = pytest.mark.slow(RollMachine.TestCase)


# The machine


@pytest.mark.parametrize("seed", slow_except(range(5), 0))
def test_an_existing_session_is_listed_once_while_others_are_created_and_removed(
    seed: int, block_ids: int
) -> None:
    random = Random(seed)
    driver = Driver()
    stays = {driver.new(repeat_after_ms=60_000) for _ in range(2 * min(block_ids, 300))}
    goes = [driver.new(repeat_after_ms=60_000) for _ in range(500)]
    random.shuffle(goes)
    found: list[int] = []
    after: int | None = 0
    while after is not None:
        sessions, after = driver.machine.listed(THEME, after, random.choice((1, 7, 20, 100)))
        found += [session.session_id for session in sessions]
        operations: list[Operation] = []
        for _ in range(random.randrange(60)):
            if goes and random.random() < 0.8:
                operations += removals([goes.pop()])
            elif len(found) < 400:
                operations.append(New(THEME, repeat_after_ms=60_000))
        if operations:
            driver.apply(*operations)
    assert len(found) == len(set(found))
    assert found == sorted(found)
    assert stays <= set(found)
    assert listing(driver.machine) == expected(driver.machine)


@pytest.mark.slow
@pytest.mark.parametrize("block_ids", [4], indirect=True)
def test_lists_are_correct_in_random_histories(block_ids: int) -> None:
    """The histories have failed transactions, restarts from a disk, and dropped themes."""
    del block_ids
    for seed in range(6):
        run = Run()
        writer = Writer(run, Random(f"listing {seed}"))
        for number in range(150):
            run.do(writer.step())
            for theme in themes(run.machine):
                page = 1 + (number + theme) % 5
                assert listing(run.machine, theme, page) == expected(run.machine, theme)


@pytest.mark.slow
def test_lists_are_correct_if_sessions_are_loaded_in_any_order(block_ids: int) -> None:
    driver = Driver()
    for number in range(2000 if block_ids > 100 else 50):
        driver.new(THEME + number % 2, repeat_after_ms=0)
    items = everything(driver.machine)
    places = [place for place, item in enumerate(items) if item.kind == items[-2].kind]
    sessions = items[places[0] : places[-1] + 1]
    Random(1).shuffle(sessions)
    loaded = load([*items[: places[0]], *sessions, *items[places[-1] + 1 :]])
    for theme in (THEME, THEME + 1):
        assert listing(loaded, theme) == listing(driver.machine, theme)
    driver_again = Driver(loaded, incarnation=2)
    driver_again.new(repeat_after_ms=0)
    assert listing(loaded) == expected(loaded)


def removed_ids(machine: StateMachine) -> int:
    """The number of ids of removed sessions that the roll still has."""
    theme = machine.theme(THEME)
    return 0 if theme is None else len(theme.id_index) - theme.population


def test_ids_of_removed_sessions_are_dropped() -> None:
    """Otherwise, a theme would need more memory with each session that it ever had."""
    driver = Driver()
    driver.new(repeat_after_ms=0)
    for _ in range(40):
        ids = [driver.new(repeat_after_ms=0) for _ in range(20)]
        driver.apply(*removals(ids))
        assert removed_ids(driver.machine) <= 2 * 1 + 64 + 20


@pytest.mark.slow
def test_ids_of_many_removed_sessions_are_dropped_in_the_next_batches() -> None:
    driver = Driver()
    stays = driver.new(repeat_after_ms=0)
    ids: list[int] = []
    for _ in range(40):
        applied = driver.apply(*[New(THEME, repeat_after_ms=0)] * 1000)
        ids += [result.session_id for result in applied.results]  # type: ignore[union-attr]
    for start in range(0, len(ids), 4000):
        driver.apply(*removals(ids[start : start + 4000]))
    before = removed_ids(driver.machine)
    for _ in range(10):
        driver.apply(Pause(99), Resume(99))  # batches for another theme
    assert removed_ids(driver.machine) <= 2 + 64 < before
    assert listing(driver.machine) == [stays]


def test_a_page_can_be_empty_if_its_sessions_were_removed() -> None:
    """A page checks a limited number of ids, and returns the id to continue after."""
    driver = Driver()
    ids = [driver.new(repeat_after_ms=0) for _ in range(60)]
    driver.apply(*removals(ids[:50]))
    sessions, after = driver.machine.listed(THEME, 0, 20)
    assert sessions == []
    assert after == ids[19]
    assert listing(driver.machine, page=20) == ids[50:]
