"""Writes data with this commit, for the tests of later commits:

    .venv/bin/python -m tests.formats.write tests/formats/$(git rev-parse --short HEAD)

The data comes from a cluster of one node with all kinds of records, which is killed after a
checkpoint. The journal starts with the first entry.
"""

import asyncio
import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from ritornello_api.node.views import view_of
from ritornello_cluster import Node
from ritornello_cluster.offline.disk import read_node
from ritornello_state import Backoff, Cause, StateMachine
from ritornello_state.operations import (
    Abandon,
    Acquire,
    AcquireSession,
    Append,
    Await,
    Cancel,
    Declare,
    DeleteHistory,
    Erase,
    Finish,
    Handled,
    Idempotent,
    Link,
    NameTheme,
    New,
    Park,
    Publish,
    Received,
    Remove,
    Replace,
    Saving,
    Send,
    SetDefaults,
    SetLimits,
    SetPolicy,
    SetPriority,
    ShortenKeep,
    Signed,
    Store,
    Txn,
    WithoutMessages,
)
from ritornello_state.parents import with_parent
from ritornello_state.policy import POLICY_RANGES
from ritornello_state.records import UNSTARTED
from tests.api.commands.disks import HOUR_MS, LONG_DATA, alone, die
from tests.support.archives import pack

CHATS = 12  # the theme of the sessions with inboxes
SUSPECTS = 13  # the theme of the session that is handed back
BUNDLED = 70  # the messages that wait to be parked
_PACED = 20
ORDERED = 21
_DECLARATION = b'{"parameters":[],"attempts":3,"keep_ms":600000}'


def content(machine: StateMachine) -> dict[str, Any]:
    """The part of a state that clients can see."""
    themes: dict[str, Any] = {}
    for theme in machine.themes():
        policy = {name: getattr(theme.policy, name) for name in POLICY_RANGES}
        policy["backoff"] = Backoff(theme.policy.backoff).name.lower()
        name = machine.theme_name(theme.theme_id)
        themes[str(theme.theme_id)] = {"name": name, "policy": policy, "sessions": []}
    for theme_id, function in machine.functions.items():
        themes[str(theme_id)]["declarations"] = [one.body.decode() for one in function.live]
    for session in sorted(machine.sessions(), key=lambda one: one.session_id):
        view = msgspec.json.decode(msgspec.json.encode(view_of(session)))
        messages = machine.messages(session.session_id)
        view["messages"] = [[one.name, one.data.decode()] for one in messages]
        if machine.has_timed_out(session.session_id):
            view["timed_out"] = True
        themes[str(view["theme"])]["sessions"].append(view)
    return themes


def stored(directory: Path) -> StateMachine:
    """The state of a stopped node, after replaying its journal."""
    found = read_node(directory)
    found.replay(found.last_index)
    return found.machine


async def live(directory: Path) -> None:
    """Let a node store all kinds of records, and leave its disk as after a kill."""
    async with Node(alone(directory, "formats")) as node:
        await node.wait_until_ready()
        await node.submit(SetPolicy(7, (("max_attempts", 5), ("lease_ms", HOUR_MS))))
        for number in range(5):
            await node.submit(New(7, b"key-%d" % number, b"data", repeat_after_ms=0))
        acquired: Any = await node.submit(Acquire((7,), 3, consumer=node.consumer(b"worker")))
        first, second, third = acquired
        await node.submit(Append(first.session_id, first.epoch, b"; more"))
        await node.submit(Store(second.session_id, second.epoch, HOUR_MS, reason="busy"))
        await node.submit(Park(third.session_id, third.epoch, "broken"))
        await node.submit(Idempotent(b"idem", HOUR_MS, New(8, None, b"once")))
        await node.submit(New(8, b"long", LONG_DATA, repeat_after_ms=0))
        await node.submit(NameTheme(8, "mail"))
        await node.submit(Send((8, b"run"), "packed", start=b"start"))
        await node.submit(Send((8, b"run"), "paid", b"999"))
        run: Any = await node.submit(AcquireSession((8, b"run")))
        await node.submit(Replace(run.session_id, run.epoch, b"anew", taken=(0,)))
        await node.submit(Await(run.session_id, run.epoch, 2))
        done: Any = await node.submit(New(8, b"done"))
        await node.submit(Finish(done.session_id, done.epoch, b"result", HOUR_MS))
        limits = (("max_active_per_group", 1), ("max_starts_per_minute", 60))
        await node.submit(SetPolicy(9, limits))
        for number in range(3):
            await node.submit(New(9, b"%d" % number, group="customer", repeat_after_ms=0))
        await node.submit(Acquire((9,), 3))
        await node.submit(SetDefaults(9, (("max_active", 5), ("max_active_per_group", 2))))
        paused: Any = await node.submit(New(9, b"paused", group="provider"))
        await node.submit(Store(paused.session_id, paused.epoch, HOUR_MS, Cause.PAUSES_GROUP))
        await node.submit(SetPolicy(10, (("in_order", 1),)))
        parent: Any = await node.submit(New(10, b"parent", group="order"))
        keys = (b"ended", b"open")
        link = Link(parent.session_id, tuple((10, key) for key in keys), 1)
        started: Any = await node.submit(Txn((*(New(10, key) for key in keys), link)))
        child = started.results[0]
        await node.submit(Publish(child.session_id, child.epoch, "url", b"here"))
        await node.submit(Finish(child.session_id, child.epoch, b"held"))
        for worker, body in ((b"old", _DECLARATION), (b"new", _DECLARATION.replace(b"3", b"5"))):
            await node.submit(Declare(worker, "h:1", "h", new=((8, "mail", 2, HOUR_MS, body),)))
        schedule: Any = await node.submit(New(8, b"schedule", b'{"function":"mail","at":5}'))
        await node.submit(Abandon(schedule.session_id, schedule.epoch))
        await node.submit(DeleteHistory(schedule.session_id, HOUR_MS))
        read: Any = await node.submit(New(8))
        await node.submit(Finish(read.session_id, read.epoch, b"result", HOUR_MS))
        await node.submit(Remove(read.session_id, None))
        await node.submit(SetPolicy(7, (("history", 2),)))
        kept: Any = await node.submit(New(8))
        await node.submit(Finish(kept.session_id, kept.epoch, b"result", 2 * HOUR_MS))
        await node.submit(ShortenKeep((kept.session_id,), HOUR_MS))
        cancelled: Any = await node.submit(New(7))
        await node.submit(Signed("anna", Send(cancelled.session_id, "ritornello.cancel")))
        await node.submit(Signed("bob", Remove(cancelled.session_id, cancelled.epoch)))
        erased: Any = await node.submit(New(8))
        await node.submit(Erase((erased.session_id,), HOUR_MS))
        await node.submit(SetPolicy(11, (("take_turns", 1), ("keep_parked_ms", 87_600 * HOUR_MS))))
        for group in ("large", "large", "small"):
            await node.submit(New(11, group=group, repeat_after_ms=0))
        served: Any = await node.submit(Acquire((11,)))
        await node.submit(Park(served[0].session_id, served[0].epoch, "expires"))
        await _converse(node)
        await _hand_back(node)
        await _park_message(node)
        await _time_out(node)
        await _steer(node)
        trace = with_parent(b"", done.session_id)
        await node.submit(New(CHATS, b"job", b"payload", repeat_after_ms=HOUR_MS, trace=trace))
        await node.submit(SetPolicy(_PACED, (("max_starts_per_minute_per_group", 1),)))
        await node.submit(New(_PACED, group="customer", repeat_after_ms=0))
        await node.submit(Acquire((_PACED,)))
        await _leave_work(node)
        index = node.machine.applied_index
        while node.status().checkpoint_index < index:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.01)
        await node.submit(New(7, b"after the checkpoint", repeat_after_ms=HOUR_MS))
        die(node)


async def _converse(node: Node) -> None:
    """Leave held sessions with late messages, and a session whose messages are all handled."""
    await node.submit(Send((CHATS, b"held"), "said", b"early", start=b"first"))
    await node.submit(AcquireSession((CHATS, b"held")))
    await node.submit(Send((CHATS, b"held"), "said", b"late", start=b"second"))

    for data in (b"one", b"two"):
        await node.submit(Send((CHATS, b"handled"), "said", data, start=b""))
    held: Any = await node.submit(AcquireSession((CHATS, b"handled")))
    await node.submit(Handled(2, Store(held.session_id, held.epoch)))

    # This late message has no `start`.
    plain: Any = await node.submit(New(CHATS, b"plain"))
    await node.submit(Send(plain.session_id, "said", b"late"))

    # This result loses its key.
    renewed: Any = await node.submit(New(CHATS, b"renewed"))
    await node.submit(Send((CHATS, b"renewed"), "said", b"late", start=b"next"))
    await node.submit(Finish(renewed.session_id, renewed.epoch, b"result", 87_600 * HOUR_MS))
    await node.submit(WithoutMessages(AcquireSession((CHATS, b"renewed"))))


async def _hand_back(node: Node) -> None:
    """Leave a session that must return ahead of a later one."""
    for key in (b"handed back", b"later"):
        await node.submit(New(SUSPECTS, key, repeat_after_ms=0))
    held: Any = await node.submit(Acquire((SUSPECTS,)))
    await node.submit(Store(*held[0][:2], HOUR_MS, Cause.SHUTDOWN, UNSTARTED))


async def _park_message(node: Node) -> None:
    """Leave a message that its session has not received."""
    ended: Any = await node.submit(New(CHATS, b"ended", group="customer"))
    for name in ("skipped", "paid"):
        await node.submit(Send(ended.session_id, name, b"data"))
    await node.submit(Received((1,), Remove(ended.session_id, ended.epoch)))


async def _time_out(node: Node) -> None:
    """Leave a session whose wait has timed out before a message arrived."""
    quiet: Any = await node.submit(New(CHATS, b"timed out"))
    await node.submit(Saving(quiet.session_id, quiet.epoch, b"state", 0, 0))
    await node.submit(Send(quiet.session_id, "late", b"data"))


async def _steer(node: Node) -> None:
    """Leave an active job with a new priority, a cancellation, and a child that follows it."""
    job: Any = await node.submit(New(CHATS, b"cancelled"))
    link = Link(job.session_id, ((CHATS, b"child"),), follows=1)
    await node.submit(Txn((New(CHATS, b"child", repeat_after_ms=HOUR_MS), link)))
    await node.submit(SetPriority(job.session_id, 7))
    await node.submit(Idempotent(b"cancel", HOUR_MS, Cancel(job.session_id)))


async def _leave_work(node: Node) -> None:
    """Leave work that takes Ticks several seconds: messages to park, and groups to reindex."""
    ended: Any = await node.submit(New(CHATS, b"bundled"))
    sends = [Send(ended.session_id, "bundled", b"%d" % number) for number in range(BUNDLED)]
    starts = [New(ORDERED, group="customer", repeat_after_ms=0) for _ in range(100)]
    await asyncio.gather(*map(node.submit, sends + starts))

    await node.submit(SetLimits((("tick_page", 1),)))
    await node.submit(SetPolicy(ORDERED, (("in_order", 1),)))
    await node.submit(Remove(ended.session_id, ended.epoch))


def write(folder: Path) -> None:
    """Create a folder of the format that `test_formats.py` describes."""
    folder.mkdir()
    with TemporaryDirectory() as name:
        directory = Path(name) / "node"
        asyncio.run(live(directory))
        pack(directory.iterdir(), folder / "data.tar.xz")
        expected = content(stored(directory))
    text = json.dumps(expected, indent=1, sort_keys=True)
    (folder / "expected.json").write_text(text + "\n", encoding="utf-8")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
