"""Says what the removal of a run leaves behind: a step that would clean up, and children.

Both are counted as `Effects`, so that they add up over many runs. The journal has the ids of the
children. A list by parent would have to read all open runs.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice

from .answers import Effects
from .lines import one_line
from .records import CANCEL, call_of
from .status import OpenRun
from .steps import started_by

CHILDREN_MAX = 101  # how many of a run's children are looked up
_NAMED_MAX = 5

# The effects. The TypeScript client knows their first words.
SKIPPED = "clean-ups that are skipped (they need undo=True and always=True)"
GO_ON = "children that go on (cancel_children=True would cancel them)"
MORE_GO_ON = f"{GO_ON}, among the newest {CHILDREN_MAX} of each run"

_SKIPPED_TEXT = (
    "the step {} is skipped with the rest of its block, because its run was cancelled. To clean "
    "up in such runs, give the function undo=True, and call the steps in `finally`"
)
_GO_ON_TEXT = (
    "{} on ({}). To cancel children with their parent, give its function cancel_children=True, "
    "and use no force. To cancel them now, run `ritornello runs cancel --parent {}`"
)


def ignored_start(function: str, id: str) -> str:
    """The warning about a start whose key a cancelled run has."""
    return (
        f"run {id} of {function} was cancelled, but still had the key of a new start, so no run "
        "was started. Use another key, or start again after that run has undone its steps. If it "
        "returns a result, check whether it has done the work anyway. If not, delete the run first"
    )


def newest_children(run: OpenRun) -> list[str]:
    """The ids of the last runs that a run has started. One too many shows that there are more."""
    ids = (id for record in reversed(run.timeline.records) for id in started_by(record))
    return [*islice(ids, CHILDREN_MAX + 1)]


def function_if_left(parent: str, chunks: Sequence[bytes], message_names: Iterable[str]) -> str:
    """The function of an open run that `parent` leaves behind, or else an empty text."""
    call = call_of(chunks[0]) if chunks else None
    # A start may have found somebody else's run. A child that undoes steps is meant to go on.
    if call is None or call.parent != parent or call.outlives == parent:
        return ""
    return "" if CANCEL in message_names else call.function


def of_children(ids: Sequence[str], functions: Iterable[str]) -> Effects:
    """Count the answers of `function_if_left` for the first `CHILDREN_MAX` of these ids."""
    counts = dict(Counter(filter(None, functions)))
    effect = MORE_GO_ON if len(ids) > CHILDREN_MAX else GO_ON
    return {effect: counts} if counts else {}


def of_clean_up(run: OpenRun) -> Effects:
    # While a worker has the run, the note may be outdated. That worker warns instead.
    if run.session.phase == "active" or not run.timeline.clean_up:
        return {}
    return {SKIPPED: {run.timeline.clean_up: 1}}


def texts_of(effects: Effects, parent: str = "ID") -> dict[str, str]:
    """Describe what is left, with the cures. The keys are subjects without ids and counts."""
    texts = {}
    for step, times in islice(effects.get(SKIPPED, {}).items(), _NAMED_MAX):
        which = step if times == 1 else f"{step} ({times} times)"
        texts[step] = _SKIPPED_TEXT.format(one_line(which))

    children = Counter(effects.get(GO_ON)) + Counter(effects.get(MORE_GO_ON))
    if children:
        count = "1 child goes" if children.total() == 1 else f"{children.total()} children go"
        if MORE_GO_ON in effects:
            count = f"at least {count}"
        names = one_line(", ".join(sorted(children)[:_NAMED_MAX]))
        texts[f"children {names}"] = _GO_ON_TEXT.format(count, names, parent)
    return texts
