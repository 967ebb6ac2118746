"""Questions to people, as messages that a run sends to itself.

    ritornello.question     {"key": "…", "text": "Refund?", "choices": ["yes", "no"], "until": null}
    ritornello.answer.4     {"choice": "yes", "by": "anna"}, for the question in message 4

The server lists the questions that have no answer, and sends the answers of people. If the run
stops waiting, its worker sends the answer `{"choice": null}`. All answers to a question have the
same idempotency key, so only the first one is done.

The server refuses all other answers from clients. An old run may still have one.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec

from .records import read_as
from .sessions import Message

# Names of steps
ASK = "app.ask"
CLOSE = "app.ask.close"

QUESTION = "ritornello.question"
ANSWER = "ritornello.answer."
_ANSWER_NAME = re.compile(re.escape(ANSWER) + "(0|[1-9][0-9]{0,17})")
_TEXT_CHARS = 10_000
_CHOICE_CHARS = 100
_CHOICES = 20


class Asked(msgspec.Struct):
    """The data of the message that asks."""

    key: str  # the key of the step that asks
    text: str
    choices: list[str]
    until: Annotated[int, msgspec.Meta(ge=0)] | None = None  # ms since 1970


class Answered(msgspec.Struct):
    """The data of an answer."""

    choice: str | None = None
    by: str = ""
    request: str = ""  # a random text, so that only a repeated request is the same operation


_asked = msgspec.json.Decoder(Asked)
_answered = msgspec.json.Decoder(Answered)


def checked(text: str, choices: Iterable[str]) -> list[str]:
    """Check a question, and return its choices. Raises TypeError and ValueError."""
    choice_list = [*choices]
    if isinstance(choices, str) or not all(isinstance(part, str) for part in (text, *choice_list)):
        raise TypeError('a question is a text with a list of texts, such as ["yes", "no"]')
    if not text.strip() or len(text) > _TEXT_CHARS:
        raise ValueError(f"a question must have 1 to {_TEXT_CHARS:,} characters")
    is_each_valid = all(choice.strip() and len(choice) <= _CHOICE_CHARS for choice in choice_list)
    if not is_each_valid or not 0 < len(choice_list) == len(set(choice_list)) <= _CHOICES:
        raise ValueError(
            f"a question needs 1 to {_CHOICES} different choices of 1 to {_CHOICE_CHARS} characters"
        )
    return choice_list


def answer_name(question: int) -> str:
    """The name of the message that answers the question in this message."""
    return f"{ANSWER}{question}"


def question_of(name: str) -> int | None:
    """The number of the question that a message with this name answers; None for other names."""
    match = _ANSWER_NAME.fullmatch(name)
    return None if match is None else int(match[1])


def belongs_to_question(name: str) -> bool:
    """Whether a message with this name is a question or an answer."""
    return name == QUESTION or question_of(name) is not None


def choice_in(data: Any) -> str | None:  # noqa: ANN401 - any JSON
    """The choice in the data of an answer."""
    choice = data.get("choice") if isinstance(data, dict) else None
    return choice if isinstance(choice, str) else None


def asked_in(results: Iterable[msgspec.Raw]) -> set[int]:
    """The numbers of the questions in results of `post`."""
    return {msgspec.json.decode(posted)["question"] for posted in results}


def questions_in(messages: Iterable[Message]) -> dict[int, Asked]:
    """The questions among the messages, by their numbers. Any client can send this name."""
    decoded = (
        (message.number, read_as(_asked, message.data))
        for message in messages
        if message.name == QUESTION
    )
    return {number: question for number, question in decoded if question is not None}


def answers_in(messages: Sequence[Message]) -> dict[int, tuple[int, Answered]]:
    """The first answer to each question, with the number of its message."""
    answers: dict[int, tuple[int, Answered]] = {}
    for message in reversed(messages):  # earlier answers overwrite later answers
        question = question_of(message.name)
        if question is not None:
            answers[question] = message.number, read_as(_answered, message.data) or Answered()
    return answers
