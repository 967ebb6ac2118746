"""Shows a run and its steps."""

from aiohttp import web
from msgspec import UNSET

from ritornello_api.http.calls import Call, number_in
from ritornello_api.routes.runs.requests import target_of
from ritornello_api.routes.runs.responses import StepsAnswer
from ritornello_api.runs.ended import EndedRun
from ritornello_api.runs.journals import Pacer
from ritornello_api.runs.lookup import find, find_ended
from ritornello_cluster.history.rows import END_MAX
from ritornello_runs.answers import Step
from ritornello_runs.status import OpenRun
from ritornello_state.limits import MIB

PAGE = 100
PAGE_MAX = 1000


async def show(call: Call) -> web.Response:
    """Read a run.

    With `wait`, first waits until the run has ended or is parked. On timeout, the response is the
    open run, so check its `phase`. After a wait, the response may omit the arguments.
    """
    options = call.options("wait", "end")
    run = await _find(call, options)
    return call.answer(run.view(with_details=True))


async def steps(call: Call) -> web.Response:
    """Read the timeline of a run: its steps, sleeps and messages."""
    options = call.options("limit", "cursor", "end")
    limit = number_in(options, "limit", PAGE, 1, PAGE_MAX)
    after = number_in(options, "cursor", 0, 0, 2**53)

    run = await _find(call, options)
    gaps = run.run.gaps if isinstance(run, EndedRun) else UNSET
    if run.timeline is None or run.steps is None:
        return call.answer(
            StepsAnswer(steps=[], count=0, cursor=None, has_details=False, gaps=gaps)
        )

    entries = run.timeline.entries
    pacer = Pacer()
    page: list[Step] = []
    for number, entry in enumerate(entries[after : after + limit], after + 1):
        page.append(run.steps.view(number, entry))
        await pacer.spend(run.steps.size_bytes(entry))
        if pacer.spent_bytes > MIB:
            break

    last = after + len(page)
    cursor = str(last) if last < len(entries) else None
    return call.answer(
        StepsAnswer(steps=page, count=len(entries), cursor=cursor, has_details=True, gaps=gaps)
    )


async def _find(call: Call, options: dict[str, str]) -> OpenRun | EndedRun:
    target = target_of(call)
    wait_ms = call.front.wait_ms(options.get("wait", "0"))
    if "end" not in options:
        return await find(call, target, wait_ms)
    end = number_in(options, "end", 0, 0, END_MAX - 1)
    await call.catch_up()
    return await find_ended(call, target, end)
