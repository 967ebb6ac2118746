"""Asks people questions, and closes those whose answers the function would not get."""

from collections.abc import Collection
from contextlib import suppress
from typing import Any

import msgspec

from ritornello import fields as build
from ritornello.errors import IdempotencyMismatch
from ritornello.functions.execution.activation import Activation
from ritornello.runs.questions import (
    QUESTION,
    Asked,
    answer_name,
    answers_in,
    questions_in,
)

_REMEMBER_S = 3_600


async def post(
    activation: Activation, key: str, text: str, choices: list[str], until_ms: int | None
) -> dict[str, Any]:
    """Ask a question, unless an earlier attempt has asked it. Returns the result of the step."""
    for _ in range(3):  # the question of an earlier attempt may still arrive
        messages = await activation.read_messages()
        earlier = [pair for pair in questions_in(messages).items() if pair[1].key == key]
        if earlier:
            number, question = earlier[-1]
            answer = answers_in(messages).get(number)
            # After a rewind, ask again if the question has changed, if nobody had answered in time,
            # or if the answer was forgotten.
            counts = answer is None or (
                answer[1].choice and answer[0] not in activation.journal.taken
            )
            if counts and (question.text, question.choices) == (text, choices):
                activation.questions.add(number)
                return {"text": question.text, "question": number, "until": question.until}

        new_question = Asked(key, text, choices, until_ms)
        await _send(
            activation, QUESTION, new_question, f"{key}.{earlier[-1][0] if earlier else ''}"
        )
    raise RuntimeError("the question was sent, but the run does not have it")


async def close(activation: Activation, number: int) -> str | None:
    """Stop waiting for an answer. Returns the choice if somebody has answered first."""
    messages = await activation.read_messages()
    if number not in answers_in(messages):
        name = answer_name(number)
        key = questions_in(messages)[number].key
        await _send(activation, name, {"choice": None}, f"{name}.{key}")
        messages = await activation.read_messages()
    answer = answers_in(messages).get(number)
    return None if answer is None else answer[1].choice


async def close_all(activation: Activation, but: Collection[int] = ()) -> None:
    answered = answers_in(activation.messages)
    for number in questions_in(activation.messages):
        if number not in answered and number not in but:
            await close(activation, number)


async def _send(activation: Activation, name: str, data: object, key: str) -> None:
    client = activation.definition.access.client
    fields = build.send(activation.run_backend.view.id, name, msgspec.json.encode(data), None)
    with suppress(IdempotencyMismatch):  # another message with this key came first
        await client._once({**fields, "remember_for": _REMEMBER_S}, key)
