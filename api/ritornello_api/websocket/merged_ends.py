"""Merges consecutive `remove` and `finish` requests into one operation, which saves all nodes work.

A client cannot tell the difference. So only the plainest case is merged: a holder that may use all
themes ends its own session, and nothing else is pending for that session. Such an end is neither
audited nor skipped. All other requests are left to `Service.handle`.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from ritornello_api.frontend import FrontEnd
from ritornello_api.operators.consumer_operator import ConsumerOperator, Held
from ritornello_api.schemas.conversions import chunk_of, seconds_to_ms
from ritornello_api.schemas.identifiers import session_number
from ritornello_api.schemas.problems import Refusal
from ritornello_api.schemas.requests import Finish, Remove
from ritornello_api.schemas.responses import RevisionAnswer
from ritornello_api.websocket.send_queue import SendQueue
from ritornello_api.websocket.service import Service
from ritornello_state import Done, Result, encode
from ritornello_state import operations as op
from ritornello_state.limits import MERGED_RESULTS_BYTES, REMOVED_MAX

_MERGED_MIN: Final = 2

_Kept = tuple[bytes, int]  # a result, and its `keep_ms`


class EndMerger:
    """Submits and answers the merged ends of one connection."""

    def __init__(
        self, front: FrontEnd, consumer: ConsumerOperator, send_queue: SendQueue, service: Service
    ) -> None:
        self._front = front
        self._gateway = front.gateway
        self._consumer = consumer
        self._out = send_queue
        self._service = service

    def others(self, requests: list[Any]) -> Iterator[Any]:
        """Submit the ends that can be merged, and yield the other requests, all in order."""
        position = 0
        while position < len(requests):
            request = requests[position]
            merged_count = self._merge(requests, position) if _is_plain(request) else 0
            if merged_count:
                position += merged_count
            else:
                position += 1
                yield request

    def _merge(self, requests: list[Any], start: int) -> int:
        """Submit the plain ends from `start` on, if there are several. Returns their number."""
        epochs, results = self._plain_ends(requests, start, self._capacity())
        if len(epochs) < _MERGED_MIN:
            return 0

        merged = requests[start : start + len(epochs)]
        for kind in (Remove, Finish):
            self._service.count_requests(kind, [one.seq for one in merged if type(one) is kind])

        seqs: list[int] = [request.seq for request in merged]
        session_ids = tuple(epochs)
        kept: tuple[_Kept | None, ...] = tuple(results) if any(results) else ()
        self._consumer.submit_merged(
            encode(op.RemoveMany(session_ids, tuple(epochs.values()), kept)),
            session_ids,
            partial(self._on_results, seqs, session_ids),
            late=partial(self._on_late_result, epochs),
        )
        return len(epochs)

    def _capacity(self) -> int:
        """How many ends may be merged now, without exceeding a limit."""
        settings = self._front.settings
        state = self._gateway.state
        if (
            not self._service.is_unrestricted
            or self._out.session_bytes > settings.websocket_send_buffer_bytes
        ):
            return 0
        free_count = settings.websocket_requests_in_flight - self._service.in_flight
        return min(free_count, state.limits.batch_operations, REMOVED_MAX)

    def _plain_ends(
        self, requests: list[Any], start: int, count_max: int
    ) -> tuple[dict[int, int], list[_Kept | None]]:
        """The consecutive plain ends from `start` on: their epochs by session, and results."""
        consumer = self._consumer
        has_functions = bool(self._gateway.state.functions)
        epochs: dict[int, int] = {}
        results: list[_Kept | None] = []
        results_bytes = 0
        for position in range(start, min(start + count_max, len(requests))):
            request = requests[position]
            if not _is_plain(request):
                break
            session_id = session_number(request.id) or 0
            if session_id in epochs or not consumer.is_settled(session_id, request.epoch):
                break
            if has_functions and self._gateway.is_schedule(session_id):
                break  # It may become an Abandon.

            result = None
            if type(request) is Finish:
                result = _result_of(request)
                if result is None:
                    break
                results_bytes += len(result[0])
                if results_bytes > MERGED_RESULTS_BYTES:
                    break

            epochs[session_id] = request.epoch
            results.append(result)
        return epochs, results

    def _on_results(
        self, seqs: list[int], session_ids: tuple[int, ...], results: tuple[Any, ...]
    ) -> None:
        consumer = self._consumer
        answer = self._out.answer
        for position, result in enumerate(results):
            if type(result) is int:
                consumer.forget(session_ids[position])
                answer(RevisionAnswer(seq=seqs[position], revision=result))
            else:
                self._service.on_changed(seqs[position], session_ids[position], result)
        if type(results[-1]) is int:
            self._front.budget.record(results[-1])

    def _on_late_result(self, epochs: dict[int, int], result: Result) -> None:
        for position, (session_id, epoch) in enumerate(epochs.items()):
            own_result = result.results[position] if isinstance(result, Done) else result
            self._consumer.late_verdict(Held(session_id, epoch), own_result)


def _is_plain(request: Any) -> bool:  # noqa: ANN401 - any request
    """Whether a request is an end with an id and an epoch, and no other condition."""
    if type(request) is Remove:
        condition = request.if_revision
    elif type(request) is Finish:
        condition = request.seen
    else:
        return False
    return (
        condition is None
        and request.id is not None
        and request.epoch is not None
        and request.theme is None
        and request.key is None
        and request.idempotency_key is None
        and request.handled is None
        and request.received is None
    )


def _result_of(request: Finish) -> _Kept | None:
    """None if the request is invalid."""
    try:
        return chunk_of(request.data, request.text), seconds_to_ms(request.keep)
    except Refusal:
        return None
