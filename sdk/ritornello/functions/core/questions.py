"""Questions to people, as messages that a run sends to itself.

    ritornello.question     {"key": "…", "text": "Refund?", "choices": ["yes", "no"], "until": null}
    ritornello.answer.4     {"choice": "yes", "by": "anna"}, for the question in message 4

The server lists the questions that have no answer, and sends the answers of people. If the run
stops waiting, its worker sends the answer `{"choice": null}`. All answers to a question have the
same idempotency key, so only the first one is done.

The server refuses all other answers from clients. Earlier releases took any, so runs can have them.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from ritornello.models import SessionMessage

ASK, CLOSE = "app.ask", "app.ask.close"  # names of steps
QUESTION = "ritornello.question"
_ANSWER = "ritornello.answer."
_ANSWER_NAME = re.compile(re.escape(_ANSWER) + "(0|[1-9][0-9]*)")
_TEXT_CHARS, _CHOICE_CHARS, _CHOICES = 10_000, 100, 20


class Question(msgspec.Struct):
    """The data of the message that asks."""

    key: str  # of the step that asks
    text: str
    choices: list[str]
    until: int | None = None


def checked(text: str, choices: Iterable[str]) -> list[str]:
    """Check a question, and return its choices. Raises TypeError and ValueError."""
    found = [*choices]
    if isinstance(choices, str) or not all(isinstance(one, str) for one in (text, *found)):
        raise TypeError('a question is a text with a list of texts, such as ["yes", "no"]')
    if not text.strip() or len(text) > _TEXT_CHARS:
        raise ValueError(f"a question must have 1 to {_TEXT_CHARS:,} characters")
    is_each_valid = all(one.strip() and len(one) <= _CHOICE_CHARS for one in found)
    if not is_each_valid or not 0 < len(found) == len(set(found)) <= _CHOICES:
        raise ValueError(
            f"a question needs 1 to {_CHOICES} different choices of 1 to {_CHOICE_CHARS} characters"
        )
    return found


def answer_name(question: int) -> str:
    """The name of the message that answers the question in this message."""
    return f"{_ANSWER}{question}"


def question_of(message: SessionMessage) -> int | None:
    """The number of the question that a message answers, or None for other messages."""
    found = _ANSWER_NAME.fullmatch(message.name)
    return None if found is None else int(found[1])


def belongs_to_question(message: SessionMessage) -> bool:
    """Whether a message is a question or an answer."""
    return message.name == QUESTION or question_of(message) is not None


def choice_in(data: Any) -> str | None:  # noqa: ANN401 - any JSON
    """The choice in the data of an answer."""
    choice = data.get("choice") if isinstance(data, dict) else None
    return choice if isinstance(choice, str) else None


def asked_in(results: Iterable[msgspec.Raw]) -> set[int]:
    """The numbers of the questions in results of `post`."""
    return {msgspec.json.decode(one)["question"] for one in results}


def open_questions(messages: Sequence[SessionMessage]) -> list[int]:
    """The numbers of the questions that have no answer."""
    answered = set(map(question_of, messages))
    return [one for one in questions_in(messages) if one not in answered]


def questions_in(messages: Sequence[SessionMessage]) -> dict[int, Question]:
    """The questions among the messages, by their numbers."""
    found: dict[int, Question] = {}
    for one in messages:
        if one.name == QUESTION:
            with suppress(
                RecursionError, ValueError
            ):  # any client can send a message with this name
                found[one.number] = msgspec.json.decode(one.data, type=Question)
    return found


def answer_in(messages: Sequence[SessionMessage], question: int) -> tuple[int, str | None] | None:
    """The number and the choice of the answer to a question, if it has one."""
    for one in messages:
        if question_of(one) == question:
            with suppress(RecursionError, ValueError):
                return one.number, choice_in(msgspec.json.decode(one.data))
            return one.number, None
    return None
