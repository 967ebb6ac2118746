"""Finds the questions that sessions ask people: see `ritornello_runs.questions`."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from typing import NamedTuple

import msgspec

from ritornello_api.node.gateway import Gateway, Outline
from ritornello_api.node.readonly import Message
from ritornello_runs.questions import (
    QUESTION,
    Answered,
    Asked,
    answer_name,
    answers_in,
    questions_in,
)
from ritornello_state import Applied, EventKind, encode
from ritornello_state.limits import HOUR_MS
from ritornello_state.operations import Idempotent, Send

_AT_ONCE = 500  # sessions to look at before the event loop can do other work
_ENDS = frozenset((EventKind.DONE, EventKind.REMOVED))


class Question(NamedTuple):
    """A question of a session, and its answer if it has one."""

    session: Outline
    number: int  # the number of the message that asks
    asked: Asked
    answered: Answered | None

    def is_open(self, now_ms: int) -> bool:
        return self.answered is None and (self.asked.until is None or now_ms < self.asked.until)

    def answering(self, answer: Answered) -> bytes:
        """The operation that answers the question, unless it has an answer."""
        name = answer_name(self.number)
        send = Send(self.session.session_id, name, msgspec.json.encode(answer))
        return encode(Idempotent(f"{name}.{self.asked.key}".encode(), HOUR_MS, send))


def _has_question(messages: Iterable[Message]) -> bool:
    return any(message.name == QUESTION for message in messages)


class Questions:
    """The questions in the state of one node."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        # Sessions that may have an open question. None until somebody asks for a list.
        self._candidates: set[int] | None = None
        self._is_complete = False  # whether all sessions were searched for `_candidates`
        self._searching = asyncio.Lock()
        gateway.work_watchers.append(self)

    def of(self, session_id: int) -> dict[int, Question]:
        """All questions of a session, by number."""
        session = self._gateway.outline(session_id)
        if session is None:
            return {}
        messages = self._gateway.state.messages(session_id)
        answers = {question: answer for question, (_, answer) in answers_in(messages).items()}
        return {
            number: Question(session, number, question, answers.get(number))
            for number, question in questions_in(messages).items()
        }

    async def open(
        self, after: tuple[int, int], is_wanted: Callable[[int], bool], only: int | None = None
    ) -> AsyncIterator[Question]:
        """The open questions after this session id and number, in their order.

        `is_wanted` selects themes. With `only`, no other session is looked at.
        """
        candidates = await self._find_candidates() if only is None else {only}
        for count, session_id in enumerate(sorted(id for id in candidates if id >= after[0]), 1):
            theme = self._gateway.theme_of(session_id)
            now_ms = self._gateway.time_ms
            if theme is None or is_wanted(theme):
                open_questions = [
                    question
                    for question in self.of(session_id).values()
                    if question.is_open(now_ms)
                ]
                if not open_questions:
                    # `on_applied` adds the session again when it asks a new question.
                    candidates.discard(session_id)
                for question in open_questions:
                    if (session_id, question.number) > after:
                        yield question
            if not count % _AT_ONCE:
                await self._gateway.turns.pause()

    async def _find_candidates(self) -> set[int]:
        """Search all sessions with messages, but only once. Then events keep the result current."""
        async with self._searching:
            while self._candidates is None or not self._is_complete:
                candidates: set[int] = set()
                self._candidates = candidates
                self._is_complete = False
                for count, session_id in enumerate(self._gateway.state.with_messages(), 1):
                    if _has_question(self._gateway.state.messages(session_id)):
                        candidates.add(session_id)
                    if not count % _AT_ONCE:
                        await self._gateway.turns.pause()
                self._is_complete = True
            return self._candidates

    # Events of the node

    def on_applied(self, applied: Applied) -> None:
        candidates = self._candidates
        if candidates is None:
            return
        sent: Counter[int] = Counter()  # the number of new messages, by session id
        for kind, session_id, _, _, _ in applied.raw_events:
            if kind is EventKind.MESSAGE:
                sent[session_id] += 1
            elif kind in _ENDS:
                candidates.discard(session_id)
        for session_id, count in sent.items():
            if _has_question(self._gateway.state.messages(session_id)[-count:]):
                candidates.add(session_id)

    def on_installed(self) -> None:
        self._candidates = None
