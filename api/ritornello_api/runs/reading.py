"""Shows a run and its steps."""

from aiohttp import web

from ritornello_api.http.calls import Call, number_in
from ritornello_api.runs.answers import Step, StepsAnswer
from ritornello_api.runs.finding import find, target_of
from ritornello_api.runs.timeline import Turns
from ritornello_state.limits import MIB

PAGE, PAGE_MAX = 100, 1000


async def show(call: Call) -> web.Response:
    """Read a run.

    With `wait`, first waits until the run has ended or is parked. If the time runs out, the answer
    is the open run, so look at its `phase`.
    """
    given = call.options("wait", "end")
    wait_ms = call.front.wait_ms(given.get("wait", "0"))
    found = await find(call, target_of(call), wait_ms, given.get("end"))
    return call.answer(found.view(with_details=True))


async def steps(call: Call) -> web.Response:
    """Read the timeline of a run: its steps, sleeps and messages."""
    given = call.options("limit", "cursor", "end")
    limit = number_in(given, "limit", PAGE, 1, PAGE_MAX)
    after = number_in(given, "cursor", 0, 0, 2**53)
    found = await find(call, target_of(call), 0, given.get("end"))
    if found.timeline is None or found.steps is None:
        return call.answer(StepsAnswer(steps=[], count=0, cursor=None, has_details=False))
    entries, turns = found.timeline.entries, Turns()
    page: list[Step] = []
    for number, entry in enumerate(entries[after : after + limit], after + 1):
        page.append(found.steps.view(number, entry))
        await turns.spend(found.steps.size_bytes(entry))
        if turns.spent_bytes > MIB:
            break
    last = after + len(page)
    cursor = str(last) if last < len(entries) else None
    return call.answer(StepsAnswer(steps=page, count=len(entries), cursor=cursor, has_details=True))
