"""Questions to people: list the open ones, and answer them."""

import re
import secrets
from typing import Annotated

from aiohttp import web
from msgspec import UNSET, Meta, Struct, UnsetType

from ritornello_api.http.calls import Call, number_in
from ritornello_api.runs.questions import Question
from ritornello_api.telemetry.audit import DONE
from ritornello_api.words.identifiers import key_text, session_number, session_text
from ritornello_api.words.problems import Refusal, bad_request, refusal
from ritornello_runs.questions import Answered
from ritornello_state import Outcome

_PAGE, _PAGE_MAX = 100, 1000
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
    """The answer that counts, and the name of the token or person that gave it."""

    choice: str
    by: str


async def show_all(call: Call) -> web.Response:
    """List the open questions, those of the oldest runs first."""
    query = call.options("theme", "session", "limit", "cursor")
    limit = number_in(query, "limit", _PAGE, 1, _PAGE_MAX)
    theme = call.front.names.number(query["theme"]) if "theme" in query else None
    call.principal.require_themes(*(() if theme is None else (theme,)))
    after = _parsed(query["cursor"]) if "cursor" in query else (0, -1)
    if after is None:
        raise bad_request("`cursor` is not from this list")
    only = (session_number(query["session"]) or 0) if "session" in query else None

    def is_wanted(one: int) -> bool:
        return theme in {None, one} and call.principal.may_theme(one)

    await call.catch_up()
    found: list[QuestionView] = []
    async for one in call.front.questions.open(after, is_wanted, only):
        if len(found) == limit:
            return call.answer(QuestionsAnswer(questions=found, cursor=found[-1].id))
        found.append(_view(call, one))
    return call.answer(QuestionsAnswer(questions=found))


async def answer(call: Call) -> web.Response:
    """Answer a question. Only the first answer counts, and the audit log says who gave it."""
    said = (await call.fields(ChoiceFields)).choice
    session_id, number = _parsed(call.parameters["question"]) or (0, 0)
    await call.authorize(session_id)
    question = await _read(call, session_id, number)
    mine = Answered(_choice(question, said), call.principal.name, secrets.token_hex(8))
    if question.is_open(call.front.gateway.time_ms):
        try:
            await _send(call, question, mine)
        except Refusal as error:
            if error.problem.code not in {"idempotency_mismatch", "wrong_phase"}:
                raise
            question = await _read(call, session_id, number)  # another answer came first
        else:
            question = question._replace(answered=mine)
    counts = question.answered
    if counts is None or counts.choice is None:
        raise refusal("question_closed", "the run no longer waits for an answer")
    if (counts.choice, counts.by) != (mine.choice, mine.by):  # otherwise it may be a retry
        detail = f"{counts.by} has answered already: {counts.choice}"
        raise refusal("question_closed", detail)
    return call.answer(ChoiceAnswer(choice=counts.choice, by=counts.by))


async def _read(call: Call, session_id: int, number: int) -> Question:
    await call.catch_up()
    found = call.front.questions.of(session_id).get(number)
    if found is None:
        detail = "there is no such question. If there was one, its run has ended or restarted"
        raise refusal("question_not_found", detail)
    return found


def _choice(question: Question, said: str) -> str:
    """Find a choice, whatever its case and the blanks around it. Raises `Refusal`."""
    choices = question.asked.choices
    similar = [one for one in choices if one.strip().casefold() == said.strip().casefold()]
    if said not in choices and len(similar) != 1:
        raise bad_request(f"choice is {said[:40]!r}; send one of {', '.join(map(repr, choices))}")
    return said if said in choices else similar[0]


async def _send(call: Call, question: Question, answered: Answered) -> None:
    outcome = "unknown"  # if the client leaves meanwhile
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
    session, asked = question.session, question.asked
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


def _parsed(text: str) -> tuple[int, int] | None:
    """The session and the number in the id of a question."""
    found = _ID.fullmatch(text)
    session_id = found and session_number(found[1])
    return (session_id, int(found[2])) if found and session_id else None
