"""Random handlers: no job ends as done after a verdict was made but not returned.

Each job has a plan: a few acts, and what the handler then returns.
"""

import asyncio
from contextlib import suppress
from random import Random
from typing import NamedTuple

import pytest

import ritornello
import ritornello.sync
from ritornello import Finish, Later, Park, Remove, Store
from ritornello.errors import SessionNotFound, TxnAborted
from tests.support.profiles import IS_LONG, SEED
from tests.support.waiting import until

pytestmark = [pytest.mark.live, pytest.mark.slow]

JOBS = 2000 if IS_LONG else 100


def catch(error):
    with suppress(Exception):
        raise error


def abort(client, session, verb):
    with suppress(TxnAborted), client.txn() as txn:
        getattr(txn, verb)(session)
        txn.new("other", key="taken")


# The acts get a blocking client. Those in `MISTAKES` make a verdict that never takes effect.
MISTAKES = {
    "drop Store": lambda _client, _session: Store("1h"),
    "drop Finish": lambda _client, _session: Finish("result"),
    "drop Park": lambda _client, _session: Park(),
    "drop Later": lambda _client, _session: Later("1h"),
    "abort remove": lambda client, session: abort(client, session, "remove"),
    "abort store": lambda client, session: abort(client, session, "store"),
}
HARMLESS = {
    "catch Park": lambda _client, _session: catch(Park()),
    "catch Later": lambda _client, _session: catch(Later("1h")),
    "catch an error": lambda _client, _session: catch(ValueError()),
    "abort touch": lambda client, session: abort(client, session, "touch"),
    "store another": lambda client, _session: client.new("other").store("1h"),
}
ACTS = MISTAKES | HARMLESS

# What the handler returns, and the phase that this asks for.
ENDS = {
    "None": (lambda: None, "done"),
    "value": (lambda: {"sent": 1}, "done"),
    "Remove": (Remove, "done"),
    "Store": (lambda: Store("1h"), "stored"),
    "Park": (Park, "parked"),
}


class Plan(NamedTuple):
    acts: list[str]
    end: str

    def follow(self, client, session):
        for act in self.acts:
            ACTS[act](client, session)
        return ENDS[self.end][0]()

    @property
    def phase(self):
        """A verdict that the handler returns always counts."""
        if self.end in ("None", "value") and MISTAKES.keys() & self.acts:
            return "parked"  # at once, or when its attempts have failed
        return ENDS[self.end][1]


def plan_of(random):
    acts = random.choices([*MISTAKES, *HARMLESS, *HARMLESS], k=random.randrange(3))
    return Plan(acts, random.choice(["None", "None", "value", *ENDS]))


def worker_for(kind, url, follow):
    """A worker whose handler calls `follow` for each session."""

    def handle(given):
        return [*map(follow, given)] if isinstance(given, list) else follow(given)

    async def handle_async(given):
        return await asyncio.to_thread(handle, given)

    style = ritornello if "async" in kind else ritornello.sync
    handler = handle_async if "async" in kind else handle
    options = ritornello.WorkerOptions(failures_max=None, prefetch=8 if "prefetch" in kind else 0)
    if "bare" in kind:
        worker = style.Worker(style.Client(url), options=options)
        worker.handler("job")(handler)
        return worker
    app = style.App(url)
    app.handler("job", batch=4 if "batch" in kind else None)(handler)
    return app.worker(options=options)


@pytest.mark.parametrize("style", ["async", "threads"])
@pytest.mark.parametrize("worker_kind", ["app", "app prefetch", "batch", "bare", "bare prefetch"])
async def test_no_job_is_done_after_a_verdict_was_made_but_not_returned(
    ritornello_server, style, worker_kind
):
    kind = f"{style} {worker_kind}"
    random = Random(f"{SEED} {kind}")
    with ritornello.sync.Client(ritornello_server.url) as client:
        client.set_policy("job", max_attempts=3, repeat_ms=0)
        client.new("other", key="taken", after="1h")
        plans = {
            client.new("job", key=random.choice([None, str(number)]), after=0).id: plan_of(random)
            for number in range(JOBS)
        }

        def is_idle():
            theme = client.theme("job")
            return not theme.ready and not theme.active

        worker = worker_for(
            kind, ritornello_server.url, lambda session: plans[session.id].follow(client, session)
        )
        running = worker.run() if style == "async" else asyncio.to_thread(worker.run)
        task = asyncio.ensure_future(running)
        try:
            await until(is_idle)
        finally:
            worker.stop()
            await task

        for id, plan in plans.items():
            phase = "done"
            with suppress(SessionNotFound):
                phase = client.get(id).phase
            assert phase == plan.phase, plan
