"""Hooks around workers, attempts and steps."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import RunParked, StepFailed
from ritornello.functions.hooks import NotDone

pytestmark = pytest.mark.live


tenant = ContextVar("tenant", default="nobody")


class Noting(ritornello.Hooks):
    def __init__(self, notes: list[str], name: str = "") -> None:
        self.notes, self.name = notes, name

    @contextmanager
    def around(self, what):
        self.notes.append(f"{self.name}{what}")
        try:
            yield
        except BaseException as error:  # noqa: BLE001 - tries to swallow it
            self.notes.append(f"{self.name}{what}: {type(error).__name__}")
        else:
            self.notes.append(f"{self.name}{what}: ok")

    def attempt(self, run):
        return self.around(f"{run.function} {run.attempt}")

    def step(self, _, name):
        return self.around(name.rpartition(".")[2])

    def worker(self):
        return self.around("worker")


@pytest.fixture(params=["async", "def"])
def run_steps(request, ritornello_server):
    """Run a function with these steps. None stands for a sleep. Returns their results."""

    def with_threads(hooks, *steps, **options):
        app = ritornello.sync.App(hooks=hooks)

        @app.function(max_attempts=3)
        def job() -> list:
            return [app.step.options(**options)(one) if one else app.sleep("1h") for one in steps]

        with ritornello_server.run(app):
            return job.start().result()

    async def with_tasks(hooks, *steps, **options):
        app = ritornello.App(hooks=hooks)

        @app.function(max_attempts=3)
        async def job() -> list:
            step = app.step.options(**options)
            return [await (step(one) if one else app.sleep("1h")) for one in steps]

        async with ritornello_server.run(app):
            return await (await job.start()).result()

    if request.param == "def":
        return with_threads
    return lambda *args, **options: asyncio.run(with_tasks(*args, **options))


def failing(*errors):
    left = [*errors]

    def flaky() -> int:
        if left:
            raise left.pop(0)
        return 2

    return flaky


def first() -> int:
    return 1


def test_hooks_see_errors_but_no_sleeps_or_replays_and_cannot_swallow(run_steps):
    notes = []
    flaky = failing(ritornello.Later("1m"), KeyError())
    assert run_steps([Noting(notes)], first, None, flaky) == [1, None, 2]
    assert notes == [
        "worker",
        *("job 1", "first", "first: ok", "job 1: ok"),
        *("job 1", "flaky", "flaky: ok", "job 1: ok"),
        *("job 1", "flaky", "flaky: KeyError", "job 1: KeyError"),
        *("job 2", "flaky", "flaky: ok", "job 2: ok"),
        "worker: ok",
    ]


def test_the_first_hook_is_outermost_around_each_try(run_steps):
    notes = []
    run_steps([Noting(notes, "a "), Noting(notes, "b ")], failing(OSError()), max_attempts=2)
    assert [one for one in notes if "flaky" in one] == [
        *("a flaky", "b flaky", "b flaky: OSError", "a flaky: OSError"),
        *("a flaky", "b flaky", "b flaky: ok", "a flaky: ok"),
    ]


@pytest.mark.parametrize("method", ["attempt", "step"])
def test_a_hook_refuses_before_the_effect(run_steps, method):
    def refuse(*_):
        raise ritornello.Park("not now")

    notes, refusing = [], type("Refusing", (ritornello.Hooks,), {method: refuse})
    with pytest.raises(RunParked, match="not now"):
        run_steps([Noting(notes), refusing()], lambda: notes.append("effect"))
    assert "effect" not in notes
    assert "job 1: Park" in notes


@pytest.mark.quick
def test_an_error_at_the_end_of_a_hook_loses_and_repeats_no_step(run_steps, caplog):
    class Broken(ritornello.Hooks):
        @contextmanager
        def step(self, *_):
            yield
            raise SystemExit

        attempt = worker = step

    done = []
    assert run_steps([Broken()], lambda: done.append(1), None, first) == [None, None, 1]
    assert done == [1]
    assert caplog.text.count("a hook of Broken failed on exit") == 5


def test_a_step_whose_work_was_rolled_back_is_not_recorded(run_steps):
    class RollingBack(ritornello.Hooks):
        @contextmanager
        def step(self, *_):
            yield
            raise NotDone("rolled back")

    notes = []
    with pytest.raises(RunParked, match="rolled back"):
        run_steps([Noting(notes), RollingBack()], first, max_attempts=2)
    assert notes[2:-1] == ["first", "first: NotDone", "job 1: NotDone"]


def test_an_attempt_does_not_see_the_variables_of_another(run_steps):
    before = []

    class Setting(ritornello.Hooks):
        @contextmanager
        def attempt(self, _):
            before.append(tenant.get())
            tenant.set(f"tenant {len(before)}")
            yield

    def read() -> str:
        return tenant.get()

    assert run_steps([Setting()], read, None, read) == ["tenant 1", None, "tenant 2"]
    assert before == ["nobody", "nobody"]


async def test_a_hook_sees_the_timeout_of_a_step(run_to_end):
    notes = []
    app = ritornello.App(hooks=[Noting(notes)])

    @app.function
    async def job() -> None:
        with pytest.raises(StepFailed):
            await app.step.options(max_attempts=1, timeout=0.01)(asyncio.sleep, 60)

    await run_to_end(app, job)
    assert "sleep: TimeoutError" in notes


@pytest.mark.parametrize("step_s", [0.01, 60], ids=["between steps", "in a step"])
async def test_a_hook_sees_the_timeout_of_a_function(run_to_end, step_s):
    notes = []
    app = ritornello.App(hooks=[Noting(notes)])

    @app.function(timeout=0.1, max_attempts=1)
    async def job() -> None:
        while True:
            await app.step(asyncio.sleep, step_s)

    with pytest.raises(RunParked):
        await run_to_end(app, job)
    assert "job 1: TimeoutError" in notes


def test_hooks_that_cannot_work_are_refused_with_the_cure():
    class Bare(ritornello.Hooks):
        def attempt(self, _):
            yield

    class Waiting(ritornello.Hooks):
        @asynccontextmanager
        async def step(self, *_):
            yield

    cures = {Bare: "parentheses", Bare(): "contextmanager", Waiting(): "`async`", print: "inherit"}
    for hooks, cure in cures.items():
        with pytest.raises(TypeError, match=cure):
            ritornello.App(hooks=[hooks])


async def test_a_round_that_is_given_up_is_no_success(ritornello_server):
    app = ritornello.App(hooks=[Noting(notes := [])])

    @app.function(every="1h", deadline="1m")
    async def job():
        await app.sleep("2m")

    async with ritornello_server.run(app) as running:
        await running.advance("2h")
    assert "job 1: TimeoutError" in notes
