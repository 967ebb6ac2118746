"""Shows a run that has ended."""

from dataclasses import dataclass

from msgspec import UNSET

from ritornello_api.runs.answers import Run
from ritornello_api.runs.records import json_of
from ritornello_api.runs.status import FAILURES
from ritornello_api.runs.steps import Steps
from ritornello_api.runs.timeline import Timeline
from ritornello_api.runs.values import reference_in
from ritornello_api.words.answers import SessionView

KEPT_STEPS = "steps."  # begins the names of the themes for `keep_steps`


@dataclass(slots=True)
class EndedRun:
    """A run that has ended, with its journal if that is kept."""

    run: Run
    timeline: Timeline | None = None
    steps: Steps | None = None

    @classmethod
    def of_session(cls, session: SessionView) -> "EndedRun | None":
        """The run of a session that is done; None if its data is not the result of a run."""
        run = Run(
            id=session.id,
            function=session.theme_name or str(session.theme),
            key=session.key or UNSET,
            group=session.group,
            phase="returned",
            summary="it has returned",
            created_ms=session.created_ms,
            updated_ms=session.updated_ms,
            ended_ms=session.updated_ms,
            failures=sum(one.times for one in session.history if one.cause in FAILURES),
            has_details=False,
        )
        has_result = add_result(run, b"".join(session.chunks or ()))
        return cls(run) if has_result and not run.function.startswith(KEPT_STEPS) else None

    def view(self, *, with_details: bool) -> Run:  # noqa: ARG002 - as for open runs
        return self.run


def add_result(run: Run, data: bytes) -> bool:
    """Add a result to a run. False if the data is none."""
    if (reference := reference_in(data)) is not None:
        run.result_reference = reference
    elif (result := json_of(data)) is not None:
        run.result = result
    else:
        return False
    return True
