"""The node itself retries what an overloaded log entry has refused, unless the order matters."""

import asyncio

import pytest

from ritornello_api.operators.consumer_operator import Held
from ritornello_state import Phase, encode
from ritornello_state import operations as op
from tests.api.websocket.clients import do
from tests.support.waiting import until

pytestmark = pytest.mark.live


async def hold_with_messages(node, count):
    """Create active sessions, of which each uses up the budget of an entry."""
    await do(node, op.SetLimits((("tick_page", 1),)))
    for _ in range(count):
        await do(node, op.New(7))
    ids = sorted(session.session_id for session in node.front.gateway.state.sessions())
    await asyncio.gather(*(do(node, op.Send(id, "said")) for id in ids * 9))
    return ids


async def test_ends_over_http_are_not_refused(node, caller):
    ids = await hold_with_messages(node, 20)
    answers = await asyncio.gather(*(caller.delete(f"/v1/sessions/{id:x}", epoch=1) for id in ids))
    assert {answer.status for answer in answers} == {200}


async def test_a_session_that_no_client_knows_is_given_back(node):
    ended, unknown = await hold_with_messages(node, 2)
    gateway = node.front.gateway

    gateway.submit(encode(op.Remove(ended, 1)), bool)
    node.front.consumers.give_back([Held(unknown, 1)], None)
    await until(lambda: gateway.state.session(unknown).phase is Phase.READY)
