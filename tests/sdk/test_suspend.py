"""Leases that expire while the machine of the client is suspended."""

import time

import pytest

import ritornello
from ritornello.errors import LeaseLost
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live


LEASE_S = 30.0


def suspend(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Move the clock that runs during a suspend. `time.monotonic` stands still."""
    clock = time.clock_gettime
    monkeypatch.setattr(time, "clock_gettime", lambda number: clock(number) + seconds)


@pytest.mark.parametrize("has_asked", [False, True])
async def test_a_lease_that_expired_during_a_suspend_is_lost_at_once(
    has_asked: bool, ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ritornello_server.client() as client, ritornello_server.client() as reader:
        session = await client.new("pack", b"1")
        assert 0 < session.lease_remaining <= LEASE_S
        suspend(monkeypatch, LEASE_S + 1)
        if has_asked:
            assert session.lease_remaining == 0
            assert (session.is_held, session.is_lost) == (False, True)
        with pytest.raises(LeaseLost, match="the lease expired"):
            await session.append(b"2")
        assert session.is_lost
        assert (await reader.get(session.id)).data == b"1"


def test_a_lease_survives_a_short_suspend(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ritornello_server.sync_client() as client, client.new("pack") as session:
        suspend(monkeypatch, LEASE_S / 2)
        assert session.lease_remaining <= LEASE_S / 2
        session.append(b"1")
        assert session.lease_remaining > LEASE_S / 2
        session.remove()


async def test_a_worker_does_not_end_a_session_that_expired_during_a_suspend(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with ritornello_server.client() as client, ritornello_server.client() as reader:
        worker = ritornello.Worker(client)

        @worker.handler("pack")
        async def pack(session: ritornello.Session) -> ritornello.Remove:
            assert session.is_held
            suspend(monkeypatch, LEASE_S + 1)
            worker.stop()
            return ritornello.Remove()

        created = await client.new("pack", after=0)
        await worker.run()
        assert (await reader.get(created.id)).attempts == 1
