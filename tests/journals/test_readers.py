"""The server and the Python client read a journal in the same way, and write the same repairs.

In a case, an entry of `timeline` has its number, its name, and how many records are left after a
rewind to it.
"""

import asyncio
import json
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace

from ritornello import SessionView
from ritornello.functions.calling.repairs import forgetting, rewinding
from ritornello.functions.core.records import Call, Record
from ritornello.functions.views import status_of, steps_of
from ritornello.models import Cause, SessionMessage
from ritornello_api.runs import repairs
from ritornello_api.runs.status import OpenRun
from ritornello_api.runs.timeline import Turns
from ritornello_api.words import answers
from ritornello_api.words.problems import Refusal
from ritornello_api.words.requests import TxnRequest
from tests.sdk.functions.generator.changed import trials as changed
from tests.sdk.functions.generator.cluster import Session
from tests.sdk.functions.generator.oracle import trials as oracle

CASES = {
    name: case
    for file in sorted(Path(__file__).parent.glob("*.json"))
    for name, case in json.loads(file.read_text()).items()
}
EMPTY = (None, "", False)


def view_of(case: dict[str, Any]) -> SessionView:
    journal = (case.get("call", {"function": "ship"}), *case["records"])
    chunks = [msgspec.json.encode(one) for one in journal]
    view = Session("1", 1, None, chunks[0], chunks, 0, 2000, phase="active", epoch=1).view()
    session = {"revision": 5, **case.get("session", {})}
    session["history"] = tuple(
        Cause(cause=cause, reason=reason, times=times, first_ms=0, last_ms=0)
        for cause, reason, times in session.get("history", ())
    )
    messages = tuple(
        SessionMessage(number=number, name=name, data=text.encode())
        for number, (name, text) in enumerate(case.get("messages", ()))
    )
    return replace(view, **session, messages=messages)


def at_the_server(view: SessionView) -> OpenRun:
    fields = msgspec.to_builtins(view)
    fields |= {name: fields[name] or "" for name in ("theme_name", "group")}
    fields |= {"traceparent": "", "tracestate": "", "value": ""}
    fields["messages"] = [one | {"at_ms": one["at_ms"] or 0} for one in fields["messages"]]
    found = asyncio.run(OpenRun.read(msgspec.convert(fields, answers.SessionView), Turns()))
    assert found is not None
    return found


def said(view: Any, names: str) -> dict[str, Any]:
    fields = msgspec.json.decode(msgspec.json.encode(view))
    fields.setdefault("value", fields.get("value_reference"))
    return {one: fields[one] for one in names.split() if fields.get(one) not in EMPTY}


def check_repair(view: SessionView, python: Callable[[], Any], server: Callable[[], Any]) -> None:
    try:
        planned = python()
    except ValueError:
        with pytest.raises(Refusal):
            server()
    else:
        operations = [] if planned is None else planned.operations(view)
        assert server() == msgspec.convert(operations, list[TxnRequest])


def check_both(view: SessionView) -> None:
    run, status, steps = at_the_server(view), status_of(view), steps_of(view)
    shown = run.view(with_details=True)
    assert not shown.unknown_records
    names = "phase summary step due_ms failures error trace failed_step worker"
    assert said(shown, names) == said(status, names)
    assert [one.number for one in shown.messages or ()] == [one.number for one in status.messages]
    names = "number kind name label task is_over begun_ms took_ms worker value error until_ms"
    entries = [run.steps.view(*one) for one in enumerate(run.timeline.entries, 1)]
    assert [said(one, names) for one in entries] == [said(one, names) for one in steps]
    for to in range(len(steps) + 2):
        check_repair(view, partial(rewinding, view, to), partial(repairs.rewind, run, to))
    for number in range(len(view.messages) + 1):
        for unparks in (False, True):
            check_repair(
                view,
                partial(forgetting, view, number, unparks=unparks),
                partial(repairs.forget, run, number, unparks=unparks),
            )


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_both_read_a_journal_as_its_case_says(case: dict[str, Any]) -> None:
    view = view_of(case)
    check_both(view)
    if "summary" in case:
        assert status_of(view).summary == case["summary"]
        return
    found = [
        [one.number, one.label or one.name or one.kind, rewinding(view, one.number).records[0]]
        for one in steps_of(view)
    ]
    assert [[*entry, kept.rewind] for *entry, kept in found] == case["timeline"]
    assert status_of(view).step == case.get("busy", "")


@pytest.mark.slow
def test_both_agree_on_the_journals_of_random_functions() -> None:
    views: dict[tuple[bytes, ...], SessionView] = {}
    view = Session.view

    def noted(session: Session) -> SessionView:
        found = view(session)
        if found.phase != "done":
            views[found.chunks] = replace(found, revision=1, epoch=1)
        return found

    with patch.object(Session, "view", noted):
        for seed in range(10):
            changed.check(seed)
            oracle.check(seed)
    assert len(views) > 50
    for one in views.values():
        check_both(one)


def test_the_page_on_journals_has_only_known_records_and_all_fields() -> None:
    page = (Path(__file__).parents[2] / "docs" / "journal.md").read_text(encoding="utf-8")
    records = [json.loads(one) for one in re.findall(r"^\| `(\{.*\})` \|", page, re.MULTILINE)]
    assert len(records) > 10
    for one in records:
        check_both(view_of({"records": [one]}))
    for name in (*Call.__struct_fields__, *Record.__struct_fields__):
        assert f"`{name}`" in page or f'"{name}"' in page, name
