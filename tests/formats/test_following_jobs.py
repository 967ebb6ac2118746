"""A cancel reaches the jobs that follow a run, in each format of their parent."""

import pytest

from ritornello_state import encode
from ritornello_state.operations import Link, New, Txn
from tests.api.http.client import client
from tests.api.in_memory import in_memory

pytestmark = pytest.mark.live

RESTARTED = b'{"function":"order","restarted":true}'


@pytest.mark.parametrize(
    ("trace", "is_linked", "follows"),
    [
        (b"\x001", False, False),
        (b"\x001", True, True),
        (b"\x00!\x001", False, True),
        (b"\x00#0123456789abcdef\x00!\x001", False, True),
    ],
)
async def test_a_stored_job_follows_its_parent(trace, is_linked, follows):
    async with in_memory() as node, client(node) as http:
        run = (await http.post("/v1/themes/order/sessions?repeat_after=0", RESTARTED)).json
        assert run["id"] == "1"
        new = New(7, b"job", b"", repeat_after_ms=0, trace=trace)
        link = Link(1, ((7, b"job"),), follows=1)
        node.front.gateway.submit(encode(Txn((new, link) if is_linked else (new,))), print)
        assert (await http.get("/v1/themes/7/keys/job")).status == 200

        assert (await http.post("/v1/runs/1/cancel")).status == 200
        assert (await http.get("/v1/themes/7/keys/job")).status == (404 if follows else 200)
