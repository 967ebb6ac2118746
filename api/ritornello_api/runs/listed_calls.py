"""Adds their calls to the runs of a list."""

from collections.abc import Sequence
from functools import partial

from ritornello_api.runs import history
from ritornello_api.runs.caller import Caller
from ritornello_api.runs.journals import Pacer
from ritornello_cluster.history.file import HistoryFile
from ritornello_runs.answers import Run
from ritornello_runs.calls import call_text
from ritornello_runs.records import call_of
from ritornello_runs.tasks import task_of
from ritornello_runs.values import is_too_deep

_CALL_BYTES_MAX = 4096  # lists leave out the arguments of a longer call


async def add(runs: Sequence[Run], first_chunks: Sequence[bytes]) -> None:
    """Add `call` to each run, and `args` and `kwargs` if they are short and readable."""
    pacer = Pacer()
    for run, chunk in zip(runs, first_chunks, strict=True):
        is_short = len(chunk) <= _CALL_BYTES_MAX and not is_too_deep(chunk)
        run_call = call_of(chunk) if is_short else None
        if run_call is None or isinstance(run_call.args, str):
            run.call = f"{task_of(run.function, run.group or '') or run.function}(…)"
        else:
            run.call = call_text(run_call)
            run.args = run_call.args
            run.kwargs = run_call.kwargs
        await pacer.spend(min(len(chunk), _CALL_BYTES_MAX) + 1024)


async def add_ended(caller: Caller, runs: Sequence[Run]) -> None:
    """Like `add`, with the calls that the history still has. Raises `Refusal`."""
    ends = [int(run.end or 0) for run in runs]
    now_ms = caller.gateway.time_ms
    chunks: dict[int, bytes] = {}
    while missing := [end for end in ends if end not in chunks]:
        calls = await history.read(caller, partial(HistoryFile.calls, ends=missing, now_ms=now_ms))
        chunks |= calls.value
    await add(runs, [chunks[end] for end in ends])
