"""The rows that ended sessions get."""

import json

import pytest

from ritornello_cluster.history.ends import error_of, row_of
from ritornello_cluster.history.rows import END_MAX, Details, FinalPhase, Summary, packed, unpacked
from ritornello_state.ended import End, Ended
from ritornello_state.operations import Cause
from ritornello_state.policy import History
from ritornello_state.records import HistoryEntry
from ritornello_state.transitions import Phase

TROUBLE = b'{"n":0,"trouble":{"error":"ValueError: no","trace":"Traceback"}}'


def call(**fields):
    return json.dumps({"function": "ship", "args": ["secret"], **fields}).encode()


def cause(kind, at_ms, reason="", times=1):
    return HistoryEntry(int(kind), reason, times, at_ms, at_ms)


def row(how=End.FINISHED, **fields):
    usual = {
        "session_id": 5,
        "theme": 7,
        "name": "ship",
        "key": b"k",
        "group": "g",
        "created_ms": 100,
        "ended_ms": 900,
        "phase": Phase.ACTIVE,
        "by_holder": True,
        "attempts": 1,
        "history": (),
        "chunks": (call(),),
        "messages": (),
        "values": (),
        "data": b"1",
        "keep_ms": 50,
        "details": History.KEEP,
        "trace": b"",
    }
    return row_of(Ended(how, **(usual | fields)), 77)


def test_a_run_that_returned_keeps_its_journal_and_its_result():
    chunks, messages = (call(parent="4f"), b'{"n":1}'), ((0, "paid", b"2", 300),)
    found = row(chunks=chunks, messages=messages)
    assert found.summary == Summary(77, 5, 7, b"k", "g", 0x4F, 100, 900, FinalPhase.RETURNED)
    assert unpacked(found.details, Details) == Details(chunks, messages, result=b"1")
    assert found.details_until_ms == 950


def test_a_function_says_how_long_details_stay():
    assert row(details=History.SUMMARY).details is None
    assert row(keep_ms=0).details is None
    assert row(details=History.FULL, keep_ms=0).details_until_ms == END_MAX


def test_a_removal_cancels_a_run_but_completes_the_work_of_a_handler():
    assert row(End.REMOVED).summary.outcome is FinalPhase.CANCELLED
    assert row(End.REMOVED, chunks=(b"work",)).summary.outcome is FinalPhase.RETURNED
    assert row(End.REMOVED, chunks=(), by_holder=False).summary.outcome is FinalPhase.CANCELLED


@pytest.mark.parametrize(
    ("history", "records", "failures", "error"),
    [
        ([cause(Cause.REPEATED, 200), cause(Cause.SHUTDOWN, 300)], [], 0, ""),
        ([cause(Cause.FAILED, 200, "a", 2), cause(Cause.PARKED, 300, "b\nc")], [], 3, "b"),
        ([cause(Cause.FAILED, 200), cause(Cause.PARKED, 300)], [TROUBLE], 2, "ValueError: no"),
        ([cause(Cause.STALE, 200)], [], 1, "the loss of its worker"),
        ([cause(Cause.REPEATED, 200)], [TROUBLE, b'{"n":1}'], 1, "ValueError: no"),
        ([cause(Cause.REPEATED, 200)], [b'{"n":1,"value":{"trouble":{"error":"x"}}}'], 0, ""),
        ([cause(Cause.FAILED, 200), cause(Cause.REPEATED, 200, "it restarts")], [], 0, ""),
    ],
)
def test_a_run_remembers_its_failures(history, records, failures, error):
    found = row(history=tuple(history), chunks=(call(), *records), details=History.FULL)
    assert (found.summary.failures, found.summary.error) == (failures, error)
    assert error_of(unpacked(found.details, Details)) == error


@pytest.mark.parametrize("details", [History.KEEP, History.SUMMARY, History.MINIMAL])
@pytest.mark.parametrize(
    ("reason", "records", "error"),
    [
        ("ValueError: no", [TROUBLE], "ValueError at an unknown place"),
        ("3 failures in a row, the last with KeyError: 'anna'", [], "KeyError"),
        ("Declined at pay.py:41: anna", [], "Declined at pay.py:41"),
        ("Anna: no account", [], "a custom reason"),
        ("not done within 5 s at pay.py:41", [], "not done within 5 s at pay.py:41"),
    ],
)
def test_a_summary_has_no_error_message(details, reason, records, error):
    history = (cause(Cause.PARKED, 200, reason),)
    assert row(history=history, chunks=(call(), *records), details=details).summary.error == error


@pytest.mark.parametrize(
    ("last", "outcome", "failures", "error"),
    [
        ({"outcome": "returned", "result": None}, FinalPhase.RETURNED, 0, ""),
        ({"outcome": "failed", "error": "why", "failures": 3}, FinalPhase.FAILED, 3, "why"),
        ({"outcome": "failed"}, FinalPhase.FAILED, 1, ""),
        ({"outcome": "skipped", "error": "late"}, FinalPhase.SKIPPED, 0, "late"),
        ({"outcome": "of a later release"}, FinalPhase.UNKNOWN, 0, ""),
        (None, FinalPhase.UNKNOWN, 0, ""),
    ],
)
def test_the_next_call_says_how_a_round_has_ended(last, outcome, failures, error):
    earlier = (cause(Cause.FAILED, 200, "the round before"),)
    data = call(at=2000, **({"last": last} if last else {}))
    found = row(
        End.REPLACED, chunks=(call(at=500),), data=data, history=earlier, details=History.FULL
    )
    summary, details = found.summary, unpacked(found.details, Details)
    assert (summary.outcome, summary.failures, summary.error) == (outcome, failures, error)
    assert (summary.is_round, summary.started_ms, summary.planned_ms) == (True, 500, 500)
    assert details.next_call == data
    assert details.result == (b"null" if outcome is FinalPhase.RETURNED else None)


def test_a_round_begins_with_its_restart():
    data = call(anew="b", last={"outcome": "restarted"})
    history = (cause(Cause.REPEATED, 400, "it restarts"), cause(Cause.REPEATED, 600))
    summary = row(End.REPLACED, chunks=(call(anew="a"),), data=data, history=history).summary
    assert (summary.outcome, summary.started_ms) == (FinalPhase.RESTARTED, 400)


def test_a_rewind_a_new_plan_and_other_data_end_no_round():
    chunks = (call(at=5, last={"outcome": "failed"}),)
    assert row(End.REPLACED, chunks=chunks, data=chunks[0]) is None
    assert row(End.REPLACED, chunks=chunks, data=call(at=6), phase=Phase.STORED) is None
    assert row(End.REPLACED, chunks=(b"a",), data=b"b") is None


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b'{"function":"\xff"}',
        b'{"trouble":{"error":"\\ud800"}}',
        pytest.param(b'{"function":"f","trouble":' + b"[" * 100_000, id="deep"),
        call(at=2**70, parent="f" * 17),
        call(at=-1, parent=4, anew=[]),
        call(at=True, last={"outcome": "failed", "failures": 2**63 - 1, "error": "e" * 999}),
        call(at=1.5, last={"outcome": "failed", "failures": 2**90}),
        call(at=10**6, last=[]),
    ],
)
def test_any_data_gives_a_valid_row(data):
    history = (cause(Cause.FAILED, 200),)
    replaced = row(End.REPLACED, data=data)
    for found in filter(None, [row(chunks=(data, data), history=history), replaced]):
        summary = unpacked(packed(found.summary), Summary)
        assert summary.started_ms <= summary.ended_ms
        assert len(summary.error) <= 256
