"""Shows the entries of a timeline."""

import re
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any

import msgspec
from msgspec import UNSET

from .answers import Step, StepQuestion
from .lines import error_line
from .questions import ASK, Answered, answers_in, question_of, questions_in
from .records import Record, read_as
from .sessions import Message
from .timeline import Entry
from .values import shown

_IDS = re.compile("([1-9a-f][0-9a-f]{0,15})(?:-([1-9a-f][0-9a-f]{0,15}))?")
STARTS = (".start", ".start_many")
_DROPPED = "cancelled by the function"
_CHILDREN_MAX = 100
_ITEMS_MAX = 2000  # ids and ranges to parse, which takes a few ms


class _Posted(msgspec.Struct):
    question: int


_posted = msgspec.json.Decoder(_Posted)
_ids: msgspec.json.Decoder[str | list[str]] = msgspec.json.Decoder(str | list[str])


class Steps:
    """Shows the entries of one run, as they are at the time `now_ms`."""

    def __init__(self, run_id: str, messages: Sequence[Message], now_ms: int) -> None:
        self.messages = {message.number: message for message in messages}
        self._questions = questions_in(messages)
        self._answers = answers_in(messages)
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
        texts_bytes = sum(len(text or "") for text in texts)
        size_bytes = len(last.value) + len(entry.unknown or b"") + texts_bytes
        return size_bytes + len(last.sealed) + (0 if message is None else len(message.data))

    def view(self, number: int, entry: Entry) -> Step:
        """An entry as clients see it."""
        last = entry.last
        if entry.unknown is not None:
            fields = {"kind": "unknown", **shown(entry.unknown)}
        elif last.patch is not None and last.cancelled != "run":
            fields = {"kind": "patch", "name": last.patch, "begun_ms": last.at or None}
        else:
            fields = {"task": last.task, "worker": entry.worker, **self._operation(entry)}
        present = {
            name: value for name, value in fields.items() if value is not None and value != ""
        }
        return Step(number=number, is_over=self.is_over(entry), **present)

    def _operation(self, entry: Entry) -> dict[str, Any]:
        """The fields of a step, a sleep or a wait for a message."""
        last = entry.last
        if last.cancelled == "run":
            wait_kind = "message" if last.receive else "sleep"
            return {
                "kind": "step" if last.step else wait_kind,
                "name": last.step or last.receive,
                "label": entry.label,
                "begun_ms": entry.first.at,
                "took_ms": last.at - entry.first.at,
                "error": "the run was cancelled",
            }
        if last.step is not None:
            return {"kind": "step", "name": last.step, "label": entry.label, **self._step(last)}
        fields = self._message(entry) if last.sleep is None else self._sleep(entry, last.sleep)
        if entry.dropped_ms is not None:
            fields |= {"took_ms": entry.dropped_ms - entry.first.at, "error": _DROPPED}
        return fields

    def _sleep(self, entry: Entry, until_ms: int) -> dict[str, Any]:
        begun_ms = entry.first.at or None
        ended_ms = min(until_ms, entry.woken_ms or until_ms)
        took_ms = max(ended_ms - begun_ms, 0) if begun_ms and self.is_over(entry) else None
        return {"kind": "sleep", "begun_ms": begun_ms, "took_ms": took_ms, "until_ms": ended_ms}

    def _message(self, entry: Entry) -> dict[str, Any]:
        last = entry.last
        begun_ms = entry.first.at or None
        until_ms = entry.first.until
        ended_ms: int | None = None
        if entry.is_over:
            ended_ms = last.at
        elif self.is_over(entry):
            # The wait's time is up, but no worker has recorded that yet.
            ended_ms = until_ms
        took_ms = ended_ms - begun_ms if begun_ms and ended_ms else None

        number = last.message if isinstance(last.message, int) else None
        message = None if number is None else self.messages.get(number)
        awaited_name = last.receive or last.wait or ""
        name = message.name if message else awaited_name
        return {
            "kind": "message",
            "name": name,
            "begun_ms": begun_ms,
            "took_ms": took_ms,
            "until_ms": until_ms,
            "message": number,
            "question": self._question(question_of(name)),
            **({} if message is None else shown(message.data)),
        }

    def _step(self, last: Record) -> dict[str, Any]:
        # If the function has cancelled the step, `cancelled` has the time until then.
        took_ms = last.cancelled if isinstance(last.cancelled, int) else last.took
        error = f"its result could not be stored: {last.lost}" if last.lost else ""
        if last.error is not None:
            error = error_line(last.error.types[0].rpartition(".")[2], last.error.text)
        elif last.cancelled is not None:
            error = _DROPPED

        reference = last.large or last.sealed
        value_field = shown(bytes(last.value)) if last.value else {"value_reference": reference}
        return {
            "begun_ms": last.at - took_ms if last.at else None,
            "took_ms": took_ms if last.at else None,
            "error": error,
            "question": self._question(asked_by(last)),
            **value_field,
            "cluster": last.cluster,
            **_children(last),
        }

    def _question(self, number: int | None) -> StepQuestion | None:
        question = self._questions.get(number) if number is not None else None
        if number is None or question is None:
            return None
        _, answered = self._answers.get(number) or (0, Answered())
        return StepQuestion(
            id=f"{self._run_id}.{number}",
            text=question.text,
            choices=question.choices,
            choice=answered.choice or UNSET,
            by=answered.by or UNSET,
        )


def asked_by(record: Record) -> int | None:
    """The number of the question that a step has asked, if any."""
    posted = read_as(_posted, bytes(record.value)) if record.step == ASK else None
    return None if posted is None else posted.question


def started_by(record: Record) -> Iterator[str]:
    """The ids of the last runs that a step has started in this cluster, newest first."""
    for ids in reversed(_ranges_in(_id_texts(record)[-_ITEMS_MAX:])):
        yield from (f"{id:x}" for id in reversed(ids))


def all_started_by(record: Record) -> Iterator[str]:
    """Like `started_by`, but complete and oldest first. Too slow for a node."""
    return (f"{id:x}" for ids in _ranges_in(_id_texts(record)) for id in ids)


def _id_texts(record: Record) -> list[str]:
    """The runs that a step has started in this cluster. Many ids are recorded as ranges: 5-8f."""
    if record.cluster or not (record.step or "").endswith(STARTS):
        return []
    value = read_as(_ids, bytes(record.value)) or []
    return [value] if isinstance(value, str) else value


def _ranges_in(id_texts: list[str]) -> list[range]:
    ranges: list[range] = []
    for id_text in id_texts:
        match = _IDS.fullmatch(id_text)
        ids = range(int(match[1], 16), int(match[2] or match[1], 16) + 1) if match else range(0)
        if not ids:
            return []  # the step is a user's own method with such a name
        ranges.append(ids)
    return ranges


def _children(record: Record) -> dict[str, Any]:
    """The fields for the first runs that a step has started, and for their number."""
    id_texts = _id_texts(record)
    ranges = _ranges_in(id_texts[:_ITEMS_MAX])
    if not ranges:
        return {}

    first_ids = [f"{id:x}" for id in islice(chain(*ranges), _CHILDREN_MAX)]
    # Items beyond `_ITEMS_MAX` are not parsed, so the count is known only if none is a range.
    rest = id_texts[_ITEMS_MAX:]
    count = sum(id_range.stop - id_range.start for id_range in ranges) + len(rest)
    is_counted = "-" not in "".join(rest)
    return {"children": first_ids, "child_count": count if is_counted else None}
