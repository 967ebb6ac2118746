"""Questions to people, as messages that a run sends to itself.

    ritornello.question     {"key": "…", "text": "Refund?", "choices": ["yes", "no"], "until": null}
    ritornello.answer.4     {"choice": "yes", "by": "anna"}, for the question in message 4

The server lists the questions that have no answer, and sends the answers of people. If the run
stops waiting, its worker sends the answer `{"choice": null}`. All answers to a question have the
same idempotency key, so only the first one is done.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from ritornello import fields as say
from ritornello.errors import IdempotencyMismatch
from ritornello.models import SessionMessage

if TYPE_CHECKING:
    from ritornello.functions.activation import Activation

ASK, CLOSE = "app.ask", "app.ask.close"  # names of steps
_QUESTION = "ritornello.question"
_ANSWER = "ritornello.answer."
_REMEMBER_S = 3_600
_TEXT_CHARS, _CHOICE_CHARS, _CHOICES = 10_000, 100, 20


class _Question(msgspec.Struct):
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
    number = message.name.removeprefix(_ANSWER)
    return int(number) if message.name.startswith(_ANSWER) and number.isdecimal() else None


def belongs_to_question(message: SessionMessage) -> bool:
    """Whether a message is a question or an answer."""
    return message.name == _QUESTION or question_of(message) is not None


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
    return [one for one in _questions(messages) if one not in answered]


def _questions(messages: Sequence[SessionMessage]) -> dict[int, _Question]:
    found: dict[int, _Question] = {}
    for one in messages:
        if one.name == _QUESTION:
            with suppress(ValueError):  # any client can send a message with this name
                found[one.number] = msgspec.json.decode(one.data, type=_Question)
    return found


def _answer(messages: Sequence[SessionMessage], question: int) -> tuple[int, str | None] | None:
    """The number and the choice of the answer to a question, if it has one."""
    for one in messages:
        if question_of(one) == question:
            with suppress(ValueError):
                return one.number, choice_in(msgspec.json.decode(one.data))
    return None


async def post(
    activation: "Activation", key: str, text: str, choices: list[str], until_ms: int | None
) -> dict[str, Any]:
    """Ask a question, unless an earlier attempt has asked it. Returns the result of the step."""
    for _ in range(3):  # the question of an earlier attempt may still arrive
        messages = await activation.read_messages()
        mine = [one for one in _questions(messages).items() if one[1].key == key]
        if mine:
            number, question = mine[-1]
            answer = _answer(messages, number)
            # After a rewind, ask again if the question has changed, if nobody had answered in time,
            # or if the answer was forgotten.
            counts = answer is None or (answer[1] and answer[0] not in activation.journal.taken)
            if counts and (question.text, question.choices) == (text, choices):
                activation.questions.add(number)
                return {"text": question.text, "question": number, "until": question.until}
        asked = _Question(key, text, choices, until_ms)
        await _send(activation, _QUESTION, asked, f"{key}.{mine[-1][0] if mine else ''}")
    raise RuntimeError("the question was sent, but the run does not have it")


async def close(activation: "Activation", number: int) -> str | None:
    """Stop waiting for an answer. Returns the choice if somebody has answered first."""
    messages = await activation.read_messages()
    if _answer(messages, number) is None:
        name = answer_name(number)
        key = _questions(messages)[number].key
        await _send(activation, name, {"choice": None}, f"{name}.{key}")
        messages = await activation.read_messages()
    _, choice = _answer(messages, number) or (0, None)
    return choice


async def _send(activation: "Activation", name: str, data: object, key: str) -> None:
    client = await activation.app.opened()
    fields = say.send(activation.session.id, name, msgspec.json.encode(data), None)
    with suppress(IdempotencyMismatch):  # another message with this key came first
        await client.once({**fields, "remember_for": _REMEMBER_S}, key)
