"""Tells whether the run that a start has found under its key was cancelled.

An open run has the cancellation among its messages. These end with the run, so the node remembers
the latest runs that have ended with one.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence

from ritornello_api.node.readonly import State
from ritornello_runs.records import CANCEL, call_of, record_of
from ritornello_state.ended import End, Ended

_REMEMBERED = 10_000


class CancelledRuns:
    """The runs that undo their steps, or have recently done so."""

    def __init__(self) -> None:
        self._ended: OrderedDict[int, None] = OrderedDict()
        self._index = 0  # of the last batch that was read

    def read_batch(self, state: State) -> None:
        if self._index == state.applied_index:
            return
        self._index = state.applied_index
        for run in state.last_runs:
            if type(run) is Ended and run.messages and run.by_holder and run.how != End.REPLACED:
                numbers = [number for number, name, _, _ in run.messages if name == CANCEL]
                if numbers and _any_holds(numbers, run.chunks):
                    self._ended[run.session_id] = None
        while len(self._ended) > _REMEMBERED:
            self._ended.popitem(last=False)

    def has(self, state: State, session_id: int) -> bool:
        self.read_batch(state)  # the run may have ended in the same batch as the start
        messages = state.messages(session_id)
        session = state.session(session_id) if messages else None
        if session is None:
            return session_id in self._ended
        return _any_holds((one.number for one in messages if one.name == CANCEL), session.chunks)


def _any_holds(cancel_numbers: Iterable[int], chunks: Sequence[bytes]) -> bool:
    """Whether the session is a run, and a repair has not forgotten all these messages."""
    call = call_of(chunks[0]) if chunks else None
    if call is None:  # checked first, because a plain session may have many messages
        return False
    numbers = set(cancel_numbers)
    if not numbers:
        return False
    forgotten = (record_of(chunk).forget for chunk in chunks if chunk.startswith(b'{"forget":'))
    return bool(numbers.difference(call.received, forgotten))
