"""Journals are read and repaired as their cases say.

In a case, an entry of `timeline` has its number, its name, and how many records are left after a
rewind to it.
"""

import ast
import json
import re
import sys
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace

from ritornello import SessionView
from ritornello.functions.core.journal import Journal
from ritornello.functions.views import status_of, steps_of
from ritornello.models import Cause, SessionMessage
from ritornello.runs import repairs
from ritornello.runs.records import CANCEL, Call, Record, record_of
from ritornello.runs.status import OpenRun
from ritornello_api.schemas.requests import TxnRequest
from tests.sdk.functions.generator.changed import trials as changed
from tests.sdk.functions.generator.cluster import Session
from tests.sdk.functions.generator.oracle import trials as oracle

CASES = {
    name: case
    for file in sorted(Path(__file__).parent.glob("*.json"))
    for name, case in json.loads(file.read_text()).items()
}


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


def check(view: SessionView) -> None:
    """Each record is known, and each repair is a valid transaction."""
    run = OpenRun.of(view)
    assert not run.view(with_details=True).unknown_records
    plans = [partial(repairs.rewind, run, to) for to in range(len(run.timeline.entries) + 1)]
    cancels = {message.number for message in view.messages if message.name == CANCEL}
    for number, unparks in product(run.steps.messages, (False, True)):
        if number not in run.timeline.call.received and number not in cancels:
            plans.append(partial(repairs.forget, run, number, unparks=unparks))
    for plan in plans:
        msgspec.convert(plan(), list[TxnRequest])


def kept_by_rewind(run: OpenRun, to: int) -> int | None:
    (record,) = (one["data"] for one in repairs.rewind(run, to) if one["op"] == "append")
    return record_of(record).rewind


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_journal_is_read_as_its_case_says(case: dict[str, Any]) -> None:
    view = view_of(case)
    check(view)
    if "summary" in case:
        assert status_of(view).summary == case["summary"]
        return
    run = OpenRun.of(view)
    assert case["timeline"] == [
        [one.number, one.label or one.name or one.kind, kept_by_rewind(run, one.number)]
        for one in steps_of(run)
    ]
    assert status_of(view).step == case.get("busy", "")


@pytest.mark.slow
@pytest.mark.usefixtures("shown")
def test_readers_and_workers_agree_on_the_journals_of_random_functions() -> None:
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
        check(one)
        assert OpenRun.of(one).timeline.received == Journal(one.chunks).taken


def test_the_page_on_journals_has_only_known_records_and_all_fields() -> None:
    page = (Path(__file__).parents[2] / "docs" / "journal.md").read_text(encoding="utf-8")
    records = [json.loads(one) for one in re.findall(r"^\| `(\{.*\})` \|", page, re.MULTILINE)]
    assert len(records) > 10
    for one in records:
        check(view_of({"records": [one]}))
    for name in (*Call.__struct_fields__, *Record.__struct_fields__):
        assert f"`{name}`" in page or f'"{name}"' in page, name


def test_the_package_imports_nothing_of_the_client() -> None:
    """The server's wheel has it under another name."""
    for file in Path(repairs.__file__).parent.glob("*.py"):
        for one in ast.walk(ast.parse(file.read_text())):
            if isinstance(one, ast.Import | ast.ImportFrom) and not getattr(one, "level", 0):
                top = (getattr(one, "module", None) or one.names[0].name).partition(".")[0]
                assert top in {"msgspec", *sys.stdlib_module_names}, file.name
