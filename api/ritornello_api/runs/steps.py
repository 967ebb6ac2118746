"""Shows the entries of a timeline."""

from collections.abc import Iterable
from itertools import chain, islice
from typing import Any

import msgspec
from msgspec import UNSET

from ritornello_api.questions import QUESTION, Answered, Asked
from ritornello_api.runs.answers import Step, StepQuestion
from ritornello_api.runs.records import Record, decoded
from ritornello_api.runs.timeline import Entry
from ritornello_api.runs.values import one_line, shown
from ritornello_api.words.answers import MessageView
from ritornello_api.words.identifiers import session_number, session_text
from ritornello_api.words.reserved import question_of

_ASK = "app.ask"
_STARTS = (".start", ".start_many")
_CHILDREN_MAX = 100
_ITEMS_MAX = 2000  # ids and ranges to parse, which takes a few ms


class _Posted(msgspec.Struct):
    question: int


_posted = msgspec.json.Decoder(_Posted)
_asked = msgspec.json.Decoder(Asked)
_answered = msgspec.json.Decoder(Answered)
_ids: msgspec.json.Decoder[str | list[str]] = msgspec.json.Decoder(str | list[str])


class Steps:
    """Shows the entries of one run, as they are at the time `now_ms`."""

    def __init__(self, run_id: str, messages: Iterable[MessageView], now_ms: int) -> None:
        self.messages = {one.number: one for one in messages}
        # The first answer counts.
        self._answers = {question_of(one.name): one for one in reversed(self.messages.values())}
        self._run_id = run_id
        self._now_ms = now_ms

    def is_over(self, entry: Entry) -> bool:
        """Whether an operation has ended, or its time is up."""
        until_ms = entry.first.until if entry.last.sleep is None else entry.last.sleep
        return entry.is_over or (until_ms is not None and until_ms <= self._now_ms)

    def size_bytes(self, entry: Entry) -> int:
        """The rough size of an entry in an answer."""
        last = entry.last
        message = self.messages.get(last.message) if isinstance(last.message, int) else None
        texts = (last.step, last.receive, last.wait, last.lost, last.error and last.error.text)
        size_bytes = len(last.value) + len(entry.unknown or b"") + sum(len(x or "") for x in texts)
        return size_bytes + (0 if message is None else len(message.data))

    def view(self, number: int, entry: Entry) -> Step:
        """An entry as clients see it."""
        last = entry.last
        if entry.unknown is not None:
            fields = {"kind": "unknown", **shown(entry.unknown)}
        elif last.patch is not None and last.cancelled != "run":
            fields = {"kind": "patch", "name": last.patch, "begun_ms": last.at or None}
        else:
            fields = {"task": last.task, "worker": entry.worker, **self._operation(entry)}
        given = {name: one for name, one in fields.items() if one is not None and one != ""}
        return Step(number=number, is_over=self.is_over(entry), **given)

    def _operation(self, entry: Entry) -> dict[str, Any]:
        last, begun_ms = entry.last, entry.first.at or None
        if last.cancelled == "run":
            return {
                "kind": "step" if last.step else "message" if last.receive else "sleep",
                "name": last.step or last.receive,
                "label": entry.label,
                "begun_ms": entry.first.at,
                "took_ms": last.at - entry.first.at,
                "error": "the run was cancelled",
            }
        if last.step is not None:
            return {"kind": "step", "name": last.step, "label": entry.label, **self._step(last)}
        if last.sleep is not None:
            ended_ms = min(last.sleep, entry.woken_ms or last.sleep)
            took_ms = max(ended_ms - begun_ms, 0) if begun_ms and self.is_over(entry) else None
            return {"kind": "sleep", "begun_ms": begun_ms, "took_ms": took_ms, "until_ms": ended_ms}
        until_ms = entry.first.until
        ended_ms = last.at if entry.is_over else (until_ms or 0) * self.is_over(entry)
        number = last.message if isinstance(last.message, int) else None
        message = None if number is None else self.messages.get(number)
        name = message.name if message else last.receive or last.wait or ""
        return {
            "kind": "message",
            "name": name,
            "begun_ms": begun_ms,
            "took_ms": ended_ms - begun_ms if begun_ms and ended_ms else None,
            "until_ms": until_ms,
            "message": number,
            "question": self._question(question_of(name)),
            **({} if message is None else shown(message.data)),
        }

    def _step(self, last: Record) -> dict[str, Any]:
        took_ms = last.cancelled if isinstance(last.cancelled, int) else last.took
        error = f"its result could not be stored: {last.lost}" if last.lost else ""
        if last.error is not None:
            kind = last.error.types[0].rpartition(".")[2]
            line = last.error.text.strip().partition("\n")[0].rstrip()
            error = one_line(f"{kind}: {line}" if line else kind)
        elif last.cancelled is not None:
            error = "cancelled by the function"
        return {
            "begun_ms": last.at - took_ms if last.at else None,
            "took_ms": took_ms if last.at else None,
            "error": error,
            "question": self._question(asked_by(last)),
            **(shown(bytes(last.value)) if last.value else {"value_reference": last.large}),
            **_children(last),
        }

    def _question(self, number: int | None) -> StepQuestion | None:
        message = None if number is None else self.messages.get(number)
        asked = decoded(_asked, message.data) if message and message.name == QUESTION else None
        if asked is None:
            return None
        answer = self._answers.get(number)
        answered = (answer and decoded(_answered, answer.data)) or Answered()
        return StepQuestion(
            id=f"{self._run_id}.{number}",
            text=asked.text,
            choices=asked.choices,
            choice=answered.choice or UNSET,
            by=answered.by or UNSET,
        )


def asked_by(record: Record) -> int | None:
    """The number of the question that a step has asked, if any."""
    posted = decoded(_posted, bytes(record.value)) if record.step == _ASK else None
    return None if posted is None else posted.question


def _children(record: Record) -> dict[str, Any]:
    """The runs that a step has started in this cluster. Many ids are recorded as ranges: 5-8f."""
    if record.cluster or not (record.step or "").endswith(_STARTS):
        return {}
    value = decoded(_ids, bytes(record.value)) or []
    items = [value] if isinstance(value, str) else value
    ranges: list[range] = []
    for one in items[:_ITEMS_MAX]:
        first, _, last = one.partition("-")
        start, end = session_number(first), session_number(last or first)
        if start is None or end is None or end < start:
            return {}  # a method of the user's with such a name
        ranges.append(range(start, end + 1))
    ids = [session_text(one) for one in islice(chain(*ranges), _CHILDREN_MAX)]
    rest = items[_ITEMS_MAX:]
    count = sum(one.stop - one.start for one in ranges) + len(rest)
    is_counted = bool(ids) and "-" not in "".join(rest)
    return {"children": ids or None, "child_count": count if is_counted else None}
