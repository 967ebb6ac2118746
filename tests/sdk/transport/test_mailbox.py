"""Calls between threads wake the other thread once for many tasks."""

import asyncio
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

import ritornello
from ritornello.models import SessionView
from ritornello.testing import LocalServer
from ritornello.transport.mailbox import Mailbox
from ritornello.transport.requests import Held


class Loop:
    """The loop of another thread. It runs nothing, and counts how often it was woken."""

    def __init__(self) -> None:
        self.woken = 0
        self.call_later = Mock()

    def call_soon_threadsafe(self, _: object, **_options: object) -> None:
        self.woken += 1


async def test_calls_of_several_tasks_cause_one_wake_up() -> None:
    loop, done = Loop(), list[int]()
    mailbox = Mailbox(loop)

    async def post(number: int) -> None:
        mailbox.post(done.append, number, asyncio.get_running_loop())
        assert loop.woken == 0

    await asyncio.gather(*map(post, range(3)))
    await asyncio.sleep(0)
    assert loop.woken == 1
    mailbox.run_calls()
    assert done == [0, 1, 2]


async def test_an_immediate_call_takes_earlier_ones_along() -> None:
    loop, done = Loop(), list[int]()
    mailbox = Mailbox(loop)
    mailbox.post(done.append, 1, asyncio.get_running_loop())
    mailbox.post(done.append, 2)
    assert loop.woken == 1
    await asyncio.sleep(0)
    assert loop.woken == 1
    mailbox.run_calls()
    assert done == [1, 2]


async def test_gathered_calls_of_several_turns_cause_one_wake_up() -> None:
    loop, here, done = Loop(), asyncio.get_running_loop(), list[int]()
    mailbox = Mailbox(loop)
    mailbox.gather()
    for number in range(4):
        assert loop.woken == 0
        mailbox.post(done.append, number, here, is_urgent=True)
        await asyncio.sleep(0)
    assert loop.woken == 1
    mailbox.run_calls()
    assert done == [0, 1, 2, 3]
    mailbox.post(done.append, 4, here, is_urgent=True)
    assert loop.woken == 2, "no timer would run this call"


async def test_a_gathered_call_is_run_although_its_caller_blocks() -> None:
    mailbox, done = Mailbox(asyncio.get_running_loop()), asyncio.Future[int]()
    mailbox.gather()
    mailbox.post(done.set_result, 1, Mock(), is_urgent=True)
    assert await asyncio.wait_for(done, 20) == 1


async def test_a_gathered_call_of_a_thread_is_run_although_no_other_follows() -> None:
    mailbox = Mailbox(asyncio.get_running_loop())
    mailbox.gather()
    for number in range(2):  # only the first call has a timer
        done = asyncio.Future[int]()
        await asyncio.to_thread(mailbox.post_gathered, done.set_result, number)
        assert await asyncio.wait_for(done, 20) == number


def test_a_mailbox_keeps_no_call_for_a_closed_loop() -> None:
    loop = asyncio.new_event_loop()
    box, made = Mailbox(loop), list[int]()
    box.post(made.append, 1)
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    for _ in range(2):
        with pytest.raises(RuntimeError):
            box.post(made.append, 2)
    box.close()
    assert made == [1]


@pytest.mark.live
async def test_a_request_before_close_is_done(ritornello_server: LocalServer) -> None:
    client = ritornello.Client(ritornello_server.url)
    await client.new("ship", after=0)  # connects
    creating = asyncio.create_task(client.new("ship", after=0))
    await asyncio.sleep(0)
    await client.close()
    assert (await creating).created


@pytest.mark.live
async def test_a_verdict_is_not_overtaken_by_the_end_of_its_connection(
    ritornello_server: LocalServer,
) -> None:
    async with ritornello_server.client() as client:
        for _ in range(2):
            await client.new(7, after=0)
        given = SimpleQueue[tuple[Held, SessionView]]()
        intake = client._core.intake(lambda *pushed: given.put(pushed), Mock())
        intake.subscribe([7], 2)
        sessions = [ritornello.Session(client._bridge, *given.get(timeout=60)) for _ in range(2)]
        await client.themes()  # until the client's thread has finished its turn
        removing = asyncio.gather(*(one.remove() for one in sessions))
        await asyncio.sleep(0)
        intake.close(60).result()  # blocks this loop before it wakes the client's thread
        await removing
        assert await client.acquire(7) is None
