"""Parks a run before a new step gets another id or time than a recorded step got.

Unlike the guard's warnings, this needs certain evidence. All of these must hold:

- A replayed step has other ids or times than its record.
- A variable keeps them for later. So they are not made for each step, and belong to no process.
- They cannot recur by chance, as a date can, and are no secret that somebody has rotated.
- A new step gets them.
"""

import re
from collections import Counter
from typing import NamedTuple

from ritornello.functions.core.waits import Wait
from ritornello.functions.definition import LOOKS_MAX
from ritornello.functions.execution.frames import callers
from ritornello.functions.execution.guard.checksums import is_plain
from ritornello.functions.execution.guard.origins import OF_ENVIRONMENT
from ritornello.functions.execution.guard.variables import Site, variables_in
from ritornello.functions.execution.guard.watching import Watched
from ritornello.functions.log import never_failing
from ritornello.functions.values.arguments import Known, is_covered
from ritornello.runs.records import Record
from ritornello.verdicts import Park

_UUID_OR_MOMENT = re.compile(r"(\w+-){4}\w+|.*:\d\d\.\d{3,}")
_TOKEN_OR_FLOAT = re.compile(r"\w{16,}|\d{13,}|\d{9,}\.\d+|\d+\.\d{9,}")
_CHANGED = (
    "{step} was not done: the variable {name} of {function} has another id or time in this replay "
    "than {earlier} got ({file}, line {line}). Use app.uuid(), app.now() or a step, and rewind the "
    "run. If the value may differ, name the variable _{name}, and unpark the run"
)


class _Change(NamedTuple):
    """Ids and times of a variable. At least one differs from what a recorded step got."""

    tokens: set[str]
    name: str
    site: Site
    step: Record


class ChangedIds:
    """The changes that the replay of one activation has found."""

    def __init__(self, known: Known) -> None:
        self._changes: list[_Change] = []
        self._looks: Counter[str | None] = Counter()
        self._known = known

    @never_failing()
    def add(self, run: Watched, step: Wait, recorded: Record) -> None:
        """Look at a step whose arguments differ from its record. Call this in the step's task."""
        self._looks[recorded.step] += 1
        if self._looks[recorded.step] > LOOKS_MAX:  # a loop may make an id for each of its steps
            return

        known = self._known
        text = ",".join(map(known.text_of, step.work.values))
        of_step = known.new_in(text)
        only_tokens_differ = recorded.data == step.record.data and is_covered(text)

        _, variables, _ = variables_in([*callers(), *run.main_frames()], run.definition.package)
        for variable in variables:
            origin = variable.site.origins.get(variable.name)
            if variable.is_item or (origin is not None and origin.cure == OF_ENVIRONMENT):
                continue

            tokens = known.new_in_value(variable.value) & of_step
            is_fresh = variable.name in variable.site.fresh
            if not any(_is_unique(token, is_fresh=is_fresh) for token in tokens):
                continue
            # If the step has other new ids too, its checksum cannot tell which of them differs.
            is_only_cause = only_tokens_differ and tokens == of_step
            if is_only_cause or (is_fresh and is_plain(variable.value)):
                self._changes.append(_Change(tokens, variable.name, variable.site, recorded))

    def check(self, step: Wait) -> None:
        """Raise `Park` if a step that is about to begin gets a changed id or time."""
        if not self._changes:
            return
        of_step = self._known.new_in_value(step.work.values)
        for tokens, name, site, earlier in self._changes:
            if tokens <= of_step:
                origin = site.origins.get(name)
                reason = _CHANGED.format(
                    step=step.record,
                    name=name,
                    function=site.code.co_name,
                    earlier=earlier,
                    file=site.line.file,
                    line=origin.line if origin else site.line.number,
                )
                raise Park(reason)


def _is_unique(token: str, *, is_fresh: bool) -> bool:
    """Whether a token is made only once. An API key looks random too, so that needs the source."""
    return bool(_UUID_OR_MOMENT.fullmatch(token) or (is_fresh and _TOKEN_OR_FLOAT.fullmatch(token)))
