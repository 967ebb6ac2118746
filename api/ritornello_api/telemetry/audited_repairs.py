"""Finds the repairs of runs in requests, for the audit log.

A repair is no operation of its own, but a record that a client adds to the journal of a run: see
`ritornello_runs.records`.
"""

from collections.abc import Iterator
from typing import Any

from ritornello_api.node.gateway import Gateway
from ritornello_api.words import requests as ask
from ritornello_api.words.identifiers import session_text
from ritornello_runs.questions import question_of
from ritornello_runs.records import call_of, record_of

Act = tuple[str, dict[str, Any]]  # its name and details


def may_repair(request: ask.Append | ask.Replace) -> bool:
    """Whether a request can be a repair. Quick, because the writes of workers come here too."""
    if isinstance(request, ask.Replace):
        return request.epoch is None  # otherwise its worker restarts the run
    data = _data(request)
    return b'"forget"' in data or b'"rewind"' in data or b"\\u00" in data  # JSON can escape letters


def repairs_in(request: ask.Append | ask.Replace, gateway: Gateway, id: int) -> Iterator[Act]:
    """What a request does to the session `id`, if that is a run. Call it before the change."""
    if call_of(gateway.first_chunk(id)) is None:
        return
    answers = {
        one.number: f"{session_text(id)}.{question}"
        for one in gateway.state.messages(id)
        if (question := question_of(one.name)) is not None
    }
    if isinstance(request, ask.Replace):
        yield "runs_replace", {}
        forgotten = sorted(answers.keys() & set(request.taken or ()))
    else:
        record = record_of(_data(request))
        if record.rewind is not None:
            yield "runs_rewind", {"records": record.rewind}
        forgotten = [] if record.forget is None else [record.forget]
    for number in forgotten:
        question_id = {"question": answers[number]} if number in answers else {}
        yield "runs_forget", {"message": number, **question_id}


def _data(request: ask.Append | ask.Replace) -> bytes:
    return request.data if request.text is None else request.text.encode(errors="replace")
