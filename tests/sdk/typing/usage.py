"""Programs as users write them. mypy and pyright find no error, and confirm the asserted types.

This file is never run.
"""

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, TypedDict, assert_type
from uuid import UUID

import ritornello
import ritornello.sync
from ritornello import (
    Cause,
    ClusterView,
    Created,
    Event,
    Finish,
    Handled,
    MemberView,
    Opening,
    Options,
    Outcome,
    Park,
    Policy,
    Remove,
    RitornelloError,
    Session,
    SessionView,
    Store,
    Stored,
    ThemeView,
    Trace,
    Transferred,
    Verdict,
    Worker,
    WorkerOptions,
)
from ritornello.django import start_on_commit
from ritornello.errors import KeyConflict, LeaseLost, RequestError, TxnAborted
from ritornello.workers.async_worker import Handle


async def sessions(client: ritornello.Client) -> None:
    opening = client.new(7, b"x")
    assert_type(await assert_type(opening, Opening[Session]), Session)
    assert_type(await client.new(7, "x", key="k", priority=1), Session)
    assert_type(await client.new(7, "x", after=0, on_conflict="bring_forward"), Created)
    assert_type(await client.new(7, after=timedelta(hours=1)), Created)
    async with client.new(7, bytearray(b"x")) as begun:
        assert_type(begun, Session)
        assert_type(await begun.append(b"x"), int)
        assert_type(await begun.replace("x", timeout=3), int)
        assert_type(await begun.store(60, cause="failed", reason="r"), Stored)
    async with client.acquire([7, 8], wait=20) as session:
        assert_type(session, Session | None)
        if session is None:
            return
        assert_type(session.key, str | None)
        assert_type(session.data, bytes)
        assert_type(session.chunks, Sequence[bytes])
        assert_type(session.history, tuple[Cause, ...])
        assert_type(session.trace, Trace | None)
        assert_type(session.lease_remaining, float)
        session.bound(progress=1.5, total=timedelta(minutes=1))
        await session.touch()
        await session.park("why")
    assert_type(await client.acquire(7), Session | None)
    assert_type(await client.acquire_many({7, 8}, 10), list[Session])
    assert_type(await client.take((7, "k")), Session)
    assert_type(await client.resume("id", 3), Session)


async def without_a_lease(client: ritornello.Client) -> None:
    assert_type(await client.get("id", stale=True), SessionView)
    assert_type(
        (await client.get((7, "k"))).phase, Literal["stored", "ready", "active", "parked", "done"]
    )
    assert_type(await client.append("id", "x", if_revision=3), int)
    assert_type(await client.store((7, "k"), after=60), Stored)
    assert_type(await client.unpark("id"), Stored)
    assert_type(client.list(7, phase="parked"), AsyncIterator[SessionView])
    async for view in client.list(7):
        assert_type(view, SessionView)
    assert_type(await client.themes(), list[ThemeView])
    assert_type((await client.set_policy(7, max_attempts=3, backoff="fixed")).policy, Policy)
    assert_type(await client.cluster(), ClusterView)
    assert_type(await client.transfer(), Transferred)
    assert_type(await client.members(), list[MemberView])
    assert_type(await client.add_member("node-4", "10.0.0.4:7600"), MemberView)
    async for event in client.events(7, kinds=["removed"], after="0"):
        assert_type(event, Event)
        assert_type(event.key, str | None)


async def transactions(client: ritornello.Client, session: Session) -> None:
    async with client.txn() as txn:
        assert_type(txn, ritornello.Txn)
        txn.new(8, session.data)
        txn.append((8, "k"), "x")
        txn.remove(session)
    assert_type(txn.results, tuple[Created | Stored | int, ...])


async def errors(session: Session) -> None:
    try:
        await session.remove()
    except LeaseLost as lost:
        assert_type(lost.current_epoch, int | None)
    except KeyConflict as conflict:
        assert_type(conflict.holder, str | None)
    except TxnAborted as aborted:
        assert_type(aborted.cause, RequestError | None)
    except RitornelloError as error:
        assert_type(error.code, str)
        assert_type(error.retryable, bool)
        assert_type(error.outcome, Outcome)


def verdict_of(session: Session) -> Verdict:
    match session.attempts:
        case 1:
            return Store(after=60, reason="again")
        case 2:
            return Remove()
        case _:
            return Park()


class Shipping:
    themes: Iterable[int] = (9,)

    async def handle(self, session: Session) -> Verdict | None:
        return verdict_of(session)


async def work(client: ritornello.Client) -> None:
    worker = Worker(client, options=WorkerOptions(concurrency=3, progress_s=60))

    @worker.handler(7, 8)
    async def ship(session: Session) -> Verdict:
        return verdict_of(session)

    assert_type(await ship(await client.new(7)), Remove | Finish | Store | Park)

    @worker.handler(10)
    async def finish(session: Session) -> None:
        await session.remove()

    @worker.middleware
    async def around(session: Session, handle: Handle) -> Verdict | None:
        return await handle(session)

    @worker.on_handled
    def count(one: Handled) -> None:
        assert_type(one.verdict, Remove | Finish | Store | Park | None)
        assert_type(one.error, BaseException | None)

    handler: ritornello.Handler = Shipping()
    worker.add(handler)
    worker.add(Shipping())
    await worker.run(handle_signals=True)


def threads() -> None:
    options = Options(prefer="leader", trace=lambda: Trace("00-0-0-00"))
    with ritornello.sync.Client(["http://a", "http://b"], token=lambda: "t", options=options) as it:
        assert_type(it, ritornello.sync.Client)
        assert_type(it.new(7), ritornello.sync.Session)
        assert_type(it.new(7, after=0), Created)
        assert_type(it.acquire(7, wait=20), ritornello.sync.Session | None)
        assert_type(it.acquire_many(7, 2), list[ritornello.sync.Session])
        assert_type(it.events(), Iterator[Event])
        assert_type(it.list(7), Iterator[SessionView])
        with it.take("id") as session:
            assert_type(session.append("x"), int)
            assert_type(session.store(), Stored)
        worker = ritornello.sync.Worker(it, concurrency=3)

        @worker.handler(7)
        def ship(session: ritornello.sync.Session) -> Verdict:
            session.touch()
            return Remove()

        assert_type(worker.run(), None)


app = ritornello.App()


async def label_for(address: str) -> bytes:
    return address.encode()


@app.function(max_attempts=3)
async def ship(address: str, *, express: bool = False) -> bytes:
    label = await app.step(label_for, address)
    assert_type(label, bytes)
    assert_type(await app.step(len, label), int)
    assert_type(await app.now(), datetime)
    assert_type(await app.uuid(), UUID)
    assert_type(await app.random(), float)
    await app.sleep("2h")
    return label if express else b""


async def functions() -> None:
    assert_type(await ship("Berlin", express=True), bytes)
    run = await ship.start("Berlin", key="order-1", after=timedelta(hours=1))
    assert_type(await ship.start("Berlin", express=True), ritornello.Run[bytes])
    assert_type(await ship.start("Berlin", express=True, group="eu"), ritornello.Run[bytes])
    assert_type(await ship.options(key="order-1").start("Berlin"), ritornello.Run[bytes])
    assert_type(run.id, str)
    assert_type(await run.result(timeout="30s"), bytes)
    assert_type(await (await ship.get("order-1")).result(), bytes)
    async for run in app.as_completed(await ship.start_many([("Berlin",)], after="1h")):
        assert_type(await run.result(), bytes)
    assert_type(await ship.cancel_all(print), int)
    await ship.send("order-1", "paid", {"cents": 999}, start=("Berlin",))
    await app.worker(concurrency=20).run(handle_signals=True)


sync_app = ritornello.sync.App()


@sync_app.function
def pack(order: str, count: int = 1) -> int:
    assert_type(sync_app.step(len, order), int)
    assert_type(sync_app.now(), datetime)
    assert_type(sync_app.uuid(), UUID)
    assert_type(sync_app.random(), float)
    sync_app.sleep(timedelta(hours=2))
    return count


@sync_app.aio.function
async def weigh(order: str) -> float:
    assert_type(await sync_app.aio.step(len, order), int)
    return await (await pack.aio.start(order)).result()


def both_styles() -> None:
    assert_type(weigh.sync.start("order-1"), ritornello.sync.Run[float])
    assert_type(weigh.sync.options(key="order-1").start("order-1").result(), float)
    assert_type(sync_app.aio.sync, ritornello.sync.App)


def sync_functions() -> None:
    assert_type(pack("order-1", count=2), int)
    assert_type(pack.start("order-1", key="order-1").result(), int)
    assert_type(pack.start("order-1", count=2).result(), int)
    assert_type(pack.start("order-1", after="1h").result(), int)
    assert_type(pack.start("order-1", priority=1).result(), int)
    assert_type(pack.options(after="1h").start("order-1", count=2).result(), int)
    assert_type(pack.get("order-1").result(), int)
    runs = pack.start_many({"order-1": ("order-1", 2)})
    assert_type(next(sync_app.as_completed(runs, timeout="1h")).result(), int)
    sync_app.worker(concurrency=20).run()


@dataclass
class Parcel:
    address: str


class Note(TypedDict):
    text: str


async def payloads(app: ritornello.App, sync_app: ritornello.sync.App, txn: ritornello.Txn) -> None:
    @app.handler("parcels", max_attempts=5)
    async def send(session: Session, parcel: Parcel) -> Verdict:
        await session.append(parcel)
        await session.append(Note(text="sent"))
        assert_type(session.saved(Parcel), list[Parcel])
        assert_type(session.receive()[0].json(Parcel), Parcel)
        return Finish({"parcels": [parcel]})

    @sync_app.handler("notes")
    def file(_session: ritornello.sync.Session, _note: Note) -> Verdict:
        return Remove()

    @app.sync.handler("wrapped", payload=Parcel)
    def wrapped(*_args: object) -> Verdict:
        return Remove()

    @sync_app.handler("plain")
    def plain(_session: ritornello.sync.Session) -> Remove:
        return Remove()

    assert_type(send, ritornello.TypedHandler[Parcel])
    assert_type(wrapped, ritornello.sync.TypedHandler[Parcel])
    assert_type(plain(sync_app.client().take("id")), Remove)
    assert_type(await send.new(Parcel("a"), key="a", after="1h"), ritornello.Job[Any])
    assert_type(send.sync.new(Parcel("a")), ritornello.sync.Job[Any])
    assert_type(file.new({"text": "a"}), ritornello.sync.Job[Any])
    assert_type(await file.aio.new({"text": "a"}), ritornello.Job[Any])
    txn.new(send, Parcel("a"))
    txn.new(file, Note(text="a"))


async def jobs(app: ritornello.App) -> None:
    @app.handler("labels")
    async def label(_session: Session, _parcel: Parcel) -> str | Verdict:
        return "label"

    @app.sync.handler("weights")
    def weigh(_session: ritornello.sync.Session, _parcel: Parcel) -> int:
        return 1

    start_on_commit(label, Parcel("a"))
    start_on_commit(weigh.options(key="a"), Parcel("a"))
    short: ritornello.TypedHandler[Parcel] = label
    assert_type(label, ritornello.TypedHandler[Parcel, str])
    assert_type(await (await short.new(Parcel("a"))).result(), Any)
    assert_type(await (await label.get("a")).result(), str)
    assert_type(label.sync.new(Parcel("a"), key="a").result(), str)
    assert_type(weigh.new_many({"a": Parcel("a")}), list[ritornello.sync.Job[int]])
    assert_type(await weigh.aio.new_many([Parcel("a")]), list[ritornello.Job[int]])
    async for job in app.as_completed(await label.new_many([Parcel("a")])):
        assert_type(job, ritornello.Job[str])
        assert_type(await job.cancel(force=True), None)
        assert_type(await job.set_priority(0), None)
        assert_type(await job.bring_forward(), None)
        assert_type(await job.unpark(), None)
        assert_type(await job.value("status", timeout=0), Any)
        assert_type(job.follow(), AsyncIterator[Any])

    assert_type(await app.client().cancel(("labels", "a"), force=True), bool)
    assert_type(await app.client().bring_forward("id"), Stored)
    assert_type(await app.client().set_priority("id", 0), None)


def jobs_without_a_loop(app: ritornello.sync.App) -> None:
    @app.handler("digest", concurrency=20, keep="7d", max_starts_per_minute_per_group=300)
    def digest(session: ritornello.sync.Session, lines: list[str]) -> Store | None:
        assert_type(session.is_cancelled, bool)
        assert_type(session.timed_out, bool)
        app.publish("lines", len(lines))
        return None if session.timed_out else Store(state=lines, after="20s")

    @app.handler("cleanup", cron="30 2 * * *", zone="Europe/Berlin", missed="skip")
    def cleanup(_session: ritornello.sync.Session, _scheduled: datetime) -> int:
        return 0

    @app.handler("poll", every="10m", repeat_ms=timedelta(seconds=1), keep_parked_ms="7d")
    def poll(session: ritornello.sync.Session) -> None:
        assert_type(session.store("1h", state={"page": 2}), Stored)

    job = digest.get("a")
    assert_type(job, ritornello.sync.Job[None])
    assert_type(job.cancel(), None)
    assert_type(job.bring_forward(), None)
    assert_type(job.set_priority(0), None)
    assert_type(job.unpark(), None)
    assert_type(job.value("lines"), Any)
    assert_type(job.follow(), Iterator[Any])
    assert_type(cleanup.get("a").result(), int)

    assert_type(app.client().cancel(job.id), bool)
    assert_type(app.client().bring_forward(job.id), Stored)
    assert_type(app.client().set_priority(job.id, 0), None)


async def batches(app: ritornello.App, txn: ritornello.Txn, session: Session) -> None:
    @app.handler("parcels", batch=500, linger="50ms")
    async def insert(sessions: list[Session], _parcels: list[Parcel]) -> list[Verdict]:
        return [Remove() for _ in sessions]

    @app.sync.handler("notes", batch=500)
    def file(_sessions: list[ritornello.sync.Session], _notes: Sequence[Note]) -> Verdict:
        return Remove()

    assert_type(insert, ritornello.TypedBatchHandler[Parcel])
    assert_type(file, ritornello.sync.TypedBatchHandler[Note])
    assert_type(await insert.new(Parcel("a")), ritornello.Job[Any])
    assert_type(insert.sync.new(Parcel("a")), ritornello.sync.Job[Any])
    assert_type(file.new({"text": "a"}), ritornello.sync.Job[Any])
    txn.new(insert, Parcel("a"))
    await insert([session], [Parcel("a")])
    file([], [{"text": "a"}])
