"""Questions to people: list the open ones, and answer them."""

import re
import secrets
from typing import Annotated

from aiohttp import web
from msgspec import UNSET, Meta, Struct, UnsetType

from ritornello_api.http.calls import Call, number_in
from ritornello_api.runs.questions import Question
from ritornello_api.schemas.identifiers import key_text, session_number, session_text
from ritornello_api.schemas.problems import Refusal, bad_request, refusal
from ritornello_api.telemetry.audit import DONE
from ritornello_runs.questions import Answered
from ritornello_state import Outcome

_PAGE = 100
_PAGE_MAX = 1000
_ID = re.compile(r"(\w+)\.([0-9]{1,18})")


class QuestionView(Struct, kw_only=True):
    """A question that a run asks. `session`, `theme` and `key` name the run."""

    id: str
    text: str
    choices: list[str]
    until_ms: int | None
    session: str
    theme: int
    theme_name: str | UnsetType = UNSET
    key: str | None


class QuestionsAnswer(Struct, kw_only=True):
    """A page of open questions. `cursor` is null on the last page."""

    questions: list[QuestionView]
    cursor: str | None = None


class ChoiceFields(Struct, kw_only=True, forbid_unknown_fields=True):
    """One of the question's choices."""

    choice: Annotated[str, Meta(max_length=1000)] = ""


class ChoiceAnswer(Struct, kw_only=True):
    """The accepted answer, and the name of the token or person that gave it."""

    choice: str
    by: str


async def show_all(call: Call) -> web.Response:
    """List the open questions, oldest run first."""
    query = call.options("theme", "session", "limit", "cursor")
    limit = number_in(query, "limit", _PAGE, 1, _PAGE_MAX)
    theme = call.front.names.number(query["theme"]) if "theme" in query else None
    call.principal.require_themes(*(() if theme is None else (theme,)))
    # The cursor is the id of the last question on the previous page.
    after = _parse_id(query["cursor"]) if "cursor" in query else (0, -1)
    if after is None:
        raise bad_request("`cursor` is not from this list")
    only = (session_number(query["session"]) or 0) if "session" in query else None

    def is_wanted(candidate: int) -> bool:
        return theme in {None, candidate} and call.principal.may_theme(candidate)

    await call.catch_up()
    views: list[QuestionView] = []
    async for question in call.front.questions.open(after, is_wanted, only):
        if len(views) == limit:
            return call.answer(QuestionsAnswer(questions=views, cursor=views[-1].id))
        views.append(_view(call, question))
    return call.answer(QuestionsAnswer(questions=views))


async def answer(call: Call) -> web.Response:
    """Answer a question. Only the first answer counts, and the audit log says who gave it."""
    typed = (await call.fields(ChoiceFields)).choice
    session_id, number = _parse_id(call.parameters["question"]) or (0, 0)
    await call.authorize(session_id)
    question = await _read(call, session_id, number)
    new_answer = Answered(_choice(question, typed), call.principal.name, secrets.token_hex(8))

    if question.is_open(call.front.gateway.time_ms):
        try:
            await _send(call, question, new_answer)
        except Refusal as error:
            if error.problem.code not in {"idempotency_mismatch", "wrong_phase"}:
                raise
            question = await _read(call, session_id, number)  # another answer came first
        else:
            question = question._replace(answered=new_answer)

    first_answer = question.answered
    if first_answer is None or first_answer.choice is None:
        raise refusal("question_closed", "the run no longer waits for an answer")
    # The same choice from the same caller may be a retry, which succeeds.
    if (first_answer.choice, first_answer.by) != (new_answer.choice, new_answer.by):
        detail = f"{first_answer.by} has answered already: {first_answer.choice}"
        raise refusal("question_closed", detail)
    return call.answer(ChoiceAnswer(choice=first_answer.choice, by=first_answer.by))


async def _read(call: Call, session_id: int, number: int) -> Question:
    await call.catch_up()
    question = call.front.questions.of(session_id).get(number)
    if question is None:
        detail = "there is no such question. If there was one, its run has ended or restarted"
        raise refusal("question_not_found", detail)
    return question


def _choice(question: Question, typed: str) -> str:
    """Find a choice, whatever its case and the blanks around it. Raises `Refusal`."""
    choices = question.asked.choices
    similar = [
        choice for choice in choices if choice.strip().casefold() == typed.strip().casefold()
    ]
    if typed not in choices and len(similar) != 1:
        raise bad_request(f"choice is {typed[:40]!r}; send one of {', '.join(map(repr, choices))}")
    return typed if typed in choices else similar[0]


async def _send(call: Call, question: Question, answered: Answered) -> None:
    outcome = "unknown"  # this stays if the client leaves before the answer
    try:
        await call.submit(question.answering(answered))
        outcome = DONE
    except Refusal as error:
        outcome = error.problem.outcome
        raise
    finally:
        if outcome != Outcome.NOT_APPLIED:
            details = {
                "theme": call.front.gateway.theme_label(question.session.theme),
                "question": _id(question),
                "choice": answered.choice,
            }
            call.front.audit.write(call.actor, "questions_answer", outcome, details)


def _view(call: Call, question: Question) -> QuestionView:
    session = question.session
    asked = question.asked
    return QuestionView(
        id=_id(question),
        text=asked.text,
        choices=asked.choices,
        until_ms=asked.until,
        session=session_text(session.session_id),
        theme=session.theme,
        theme_name=call.front.gateway.state.theme_name(session.theme) or UNSET,
        key=None if session.key is None else key_text(session.key),
    )


def _id(question: Question) -> str:
    return f"{session_text(question.session.session_id)}.{question.number}"


def _parse_id(text: str) -> tuple[int, int] | None:
    """The session and the number in the id of a question."""
    match = _ID.fullmatch(text)
    session_id = match and session_number(match[1])
    return (session_id, int(match[2])) if match and session_id else None
