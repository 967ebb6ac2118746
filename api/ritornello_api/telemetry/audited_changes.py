"""Names what a request does to a run or a parked session, for the audit log.

A verb such as `rewind` is no operation of its own: clients and routes plan it as a transaction, in
`ritornello_runs.repairs`. So the verb is read from the operations, which are the same for all APIs.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from ritornello_api.node.gateway import Gateway, Outline
from ritornello_api.schemas import requests
from ritornello_api.schemas.identifiers import session_text
from ritornello_runs.questions import belongs_to_question, question_of
from ritornello_runs.records import CANCEL, call_of, record_of
from ritornello_state import Phase
from ritornello_state.operations import Target

Act = tuple[str, dict[str, Any]]  # an act's name and details

_PROGRESS = (requests.Publish, requests.ResetFailures)  # what a worker reports about a run

# Only operators send these for a parked session: it has no holder, and producers do not change it.
_ON_PARKED = {
    requests.Unpark: "sessions_unpark",
    requests.Remove: "sessions_remove",
    requests.Cancel: "sessions_cancel",
}
# A repair also wakes the run, or parks it again. These operations (`_MOVES`) then get no line of
# their own in the audit log.
_REPAIRS = frozenset(
    ("runs_cancel", "runs_rewind", "runs_forget", "runs_replace", "runs_bring_forward")
)
_MOVES = (requests.Unpark, requests.Store, requests.Take, requests.Park, requests.SetValues)


def is_cancellation(request: requests.Request) -> bool:
    """Whether a request cancels a run, even if it comes over the connection of the run's worker.

    A worker's own `remove` has no idempotency key, or is part of a transaction.
    """
    return type(request) is requests.Remove and request.idempotency_key is not None


def may_cancel(gateway: Gateway, operation: requests.Request, target: Target | None) -> bool:
    """Whether an operation cancels a job, asks a run to undo its steps, or removes a run."""
    if isinstance(operation, requests.Cancel):
        return True
    if isinstance(operation, requests.Remove):
        run_target = target or operation.target
        if (session := gateway.outline(run_target)) is not None:
            return is_run(gateway, session)
        # This node may be behind, so the session may be a run that it has not seen yet.
        if isinstance(run_target, int):
            return gateway.is_unused_id(run_target)
        return gateway.is_declared(run_target[0])
    return isinstance(operation, requests.Send) and operation.name == CANCEL


def acts_on(
    gateway: Gateway,
    session: Outline,
    operations: Sequence[requests.Request],
    is_worker: Callable[[int], bool],
    *,
    is_holder: bool,
) -> list[Act]:
    """What the operations of one request do to a session. Call it before the change."""
    acts: list[Act] = []
    if session.phase is Phase.PARKED:
        acts += [
            (_ON_PARKED[type(operation)], {})
            for operation in operations
            if type(operation) in _ON_PARKED
        ]

    if is_holder:
        operations = [operation for operation in operations if not _is_work(operation)]
    # A worker sends its reports over its second connection, which holds no run.
    others = [operation for operation in operations if not _is_report(session, operation)]
    if len(others) < len(operations) and (is_holder or is_worker(session.theme)):
        operations = others
    if not operations or not is_run(gateway, session):
        return acts
    return acts + _acts_on_run(gateway, session, operations)


def _acts_on_run(
    gateway: Gateway, session: Outline, operations: Sequence[requests.Request]
) -> list[Act]:
    """What operations do to a run. Operations that only serve another one are left out."""
    # Only a holder can park a run, so a request that parks must take the run first.
    if any(isinstance(operation, requests.Park) for operation in operations):
        operations = [
            operation for operation in operations if not isinstance(operation, requests.Take)
        ]
    changes = [operation for operation in operations if not isinstance(operation, _MOVES)]
    run_acts = [act for operation in changes for act in _acts(gateway, session, operation)]
    if _REPAIRS.isdisjoint(name for name, _ in run_acts):
        moves = [operation for operation in operations if isinstance(operation, _MOVES)]
        run_acts += [act for operation in moves for act in _acts(gateway, session, operation)]
    return run_acts


def is_run(gateway: Gateway, session: Outline) -> bool:
    if gateway.is_declared(session.theme):  # a run that has returned no longer has its call
        return True
    chunk = gateway.first_chunk(session.session_id)
    # The search comes first, because it is much quicker than decoding.
    return b'"function"' in chunk and call_of(chunk) is not None


def _is_report(session: Outline, operation: requests.Request) -> bool:
    """Whether an operation is a question of the run, or its progress."""
    if isinstance(operation, requests.Send):
        return session.phase is Phase.ACTIVE and belongs_to_question(operation.name)
    return isinstance(operation, _PROGRESS)


def _is_work(operation: requests.Request) -> bool:
    """Whether an operation of a run's holder is its work on the run."""
    if isinstance(operation, requests.Append):
        data = _data(operation)
        # Decode only the records that may be repairs. A record with escapes may be a repair too,
        # because JSON can write the letters of "forget" and "rewind" as escapes.
        if b'"forget"' in data or b'"rewind"' in data or b"\\u00" in data:
            record = record_of(data)
            return record.rewind is None and record.forget is None
    return not isinstance(operation, requests.Take | requests.Send | requests.New | requests.Cancel)


def _acts(gateway: Gateway, session: Outline, operation: requests.Request) -> Iterator[Act]:
    match operation:
        case requests.Remove() if session.phase is Phase.DONE:
            yield "runs_delete", {}
        case requests.Remove() | requests.Cancel():
            yield "runs_cancel", {"undo": False}
        case requests.Send() if operation.name == CANCEL:
            yield "runs_cancel", {"undo": True}
        case requests.Store(epoch=None, repeat_after=0) | requests.New():
            yield "runs_bring_forward", {}
        case requests.Append():
            yield from _acts_of_append(gateway, session.session_id, operation)
        case requests.Replace():
            yield "runs_replace", {}
            call = call_of(_data(operation))
            if call is not None and call.by_hand and session.phase in {Phase.STORED, Phase.READY}:
                yield "runs_bring_forward", {}

            answers = _answers(gateway, session.session_id)
            for number in sorted(answers.keys() & set(operation.taken or ())):
                yield "runs_forget", {"message": number, "question": answers[number]}
        case _:
            yield f"runs_{requests.op_name(type(operation))}", {}


def _acts_of_append(gateway: Gateway, id: int, operation: requests.Append) -> Iterator[Act]:
    record = record_of(_data(operation))
    if record.rewind is not None:
        yield "runs_rewind", {"records": record.rewind}
    if record.forget is not None:
        question_id = _answers(gateway, id).get(record.forget)
        details = {} if question_id is None else {"question": question_id}
        yield "runs_forget", {"message": record.forget, **details}
    if record.rewind is None and record.forget is None:
        yield "runs_append" if record.sleep is None else "runs_bring_forward", {}


def _answers(gateway: Gateway, id: int) -> dict[int, str]:
    """The ids of a run's answered questions, by the number of the answer."""
    question_ids: dict[int, str] = {}
    for message in gateway.state.messages(id):
        question = question_of(message.name)
        if question is not None:
            question_ids[message.number] = f"{session_text(id)}.{question}"
    return question_ids


def _data(request: requests.Append | requests.Replace | requests.Send) -> bytes:
    return request.data if request.text is None else request.text.encode(errors="replace")
