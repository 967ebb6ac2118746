"""Runs each case through each door."""

from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from tests.api.servers import in_a_thread
from tests.conformance.cases import CASES, REFUNDED, Case, Refused, Then
from tests.conformance.command import Command
from tests.conformance.console import console
from tests.conformance.door import EXPERT_WORDS, Door, RefusalError
from tests.conformance.plain_http import Http
from tests.conformance.python import with_asyncio, with_threads
from tests.conformance.stage import STATES, Run, Stage, request, settled
from tests.conformance.typescript import typescript

pytestmark = [pytest.mark.live, pytest.mark.quick]


DOORS = (
    "asyncio",
    "sync",
    "command",
    "http",
    pytest.param("typescript", marks=pytest.mark.needs("npm")),
    pytest.param("console", marks=pytest.mark.needs("chromium")),
)


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    found = Stage()
    with in_a_thread(found.serving(tmp_path_factory.mktemp("doors"))):
        yield found


@pytest.fixture(scope="module", params=DOORS)
def door(
    request: pytest.FixtureRequest, stage: Stage, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Door]:
    openers = {
        "asyncio": with_asyncio,
        "sync": with_threads,
        "command": lambda url: nullcontext(Command(url)),
        "http": lambda url: nullcontext(Http(url)),
        "typescript": lambda url: typescript(url, tmp_path_factory),
        "console": console,
    }
    with openers[request.param](stage.url) as found:
        yield found


def answer_of(door: Door, case: Case, run: Run) -> object:
    read = {"list": door.listed, "show": door.show, "steps": door.steps}.get(case.verb)
    return read(run) if read else door.change(run, case.verb, case.to)


def audited(caplog: pytest.LogCaptureFixture, run: Run) -> list[str]:
    """The verbs in the audit log. Parked sessions and replaced journals have further lines."""
    lines = [one for one in caplog.records if one.name == "ritornello_api.audit"]
    names = [one.getMessage() for one in lines if one.details.get("id") == run.id]
    return [
        one for one in names if one not in {"sessions_unpark", "sessions_remove", "runs_replace"}
    ]


def marked(case: Case) -> object:
    """Each state needs a run, and so does each change. The quick tests have each verb."""
    others = {"put_off-bring_forward", "returned-delete", "returned-unpark", "gone-show"}
    is_slow = case.state != "parked" and str(case) not in others
    return pytest.param(case, id=str(case), marks=[pytest.mark.slow] * is_slow)


@pytest.mark.usefixtures("shown")
@pytest.mark.parametrize("case", [*map(marked, CASES)])
def test_each_door_gives_the_same_answer(
    stage: Stage, door: Door, case: Case, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ritornello_api.audit")
    expected = case.unless.get(door.name, case.answer)
    if isinstance(expected, Then):
        run = stage.new(case.state)
        caplog.clear()
        answer_of(door, case, run)
        assert settled(lambda: stage.outcome(run), expected) == expected
        if case.verb != "erase":  # its lines list many runs
            assert audited(caplog, run) == [f"runs_{case.verb}"]
        if case.verb == "cancel":
            assert settled(lambda: stage.cancelled_by(run), "anybody") == "anybody"
    elif isinstance(expected, Refused):
        run = stage.shared(case.state)
        with pytest.raises(RefusalError) as caught:
            answer_of(door, case, run)
        assert caught.value.how == door.form_of(expected.code)
        assert not EXPERT_WORDS.search(str(caught.value))
        assert stage.outcome(run) == Then(STATES[case.state].phase), "a refusal has had an effect"
    else:
        assert answer_of(door, case, stage.shared(case.state)) == expected


@pytest.mark.slow
def test_each_door_cancels_the_children(stage: Stage, door: Door) -> None:
    run = stage.new("holding")
    child = request(stage.url, "GET", f"/v1/functions/planned/keys/{run.key}")
    door.change(run, "cancel", None)
    assert settled(lambda: stage.outcome(run), REFUNDED) == REFUNDED
    assert stage.phase(run._replace(id=child["id"])) == "cancelled"
