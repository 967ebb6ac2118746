"""Answers of the routes for runs. A field that has nothing to say is absent."""

from msgspec import UNSET, Struct, UnsetType

from ritornello_runs.answers import Gap, Number, Run, Step, Text, Unsearched


class StartedRun(Run, kw_only=True):
    """The new run, or the existing run with that key.

    If no worker has `declared` the function, its name and the arguments were not checked.
    """

    created: bool
    declared: bool
    note: Text = UNSET


class RunsAnswer(Struct, kw_only=True):
    """A page of runs, newest first. Only the last page has no `cursor`; others may be empty.

    A gap that ends at `kept_since_ms` is permanent: those runs were dropped. `unsearched` counts
    only the runs between this page's cursors, so add it up over all pages.
    """

    runs: list[Run]
    cursor: str | None
    gaps: list[Gap]
    kept_since_ms: Number = UNSET
    unsearched: list[Unsearched] | UnsetType = UNSET
    note: Text = UNSET


class StepsAnswer(Struct, kw_only=True):
    """A page of a timeline with `count` entries. It is empty if the details are not kept."""

    steps: list[Step]
    count: int
    cursor: str | None
    has_details: bool
    gaps: list[Gap] | UnsetType = UNSET


class RunSentAnswer(Struct, kw_only=True):
    """The run that got the message, and the message's number."""

    id: str
    number: int


class RunCancelledAnswer(Struct, kw_only=True):
    """If the run `undoes` its steps, it is still open. A repeated request may get no `id`."""

    id: Text = UNSET
    undoes: bool


class RunDeletedAnswer(Struct, kw_only=True):
    """The run that was deleted, or whose history was."""

    id: str


class StatsBucket(Struct, kw_only=True):
    """The runs that ended in a time bucket, how many had a failure, and their durations."""

    from_ms: int
    runs: int
    failed: int
    mean_ms: Number = UNSET
    max_ms: Number = UNSET


class StatsAnswer(Struct, kw_only=True):
    """The ended runs of a function over time, oldest first."""

    function: str
    bucket_ms: int
    buckets: list[StatsBucket]
    gaps: list[Gap]
    note: Text = UNSET
