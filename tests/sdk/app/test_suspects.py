"""Sessions that poison isolation keeps apart harm no other work, and lose nothing by waiting."""

import json
from urllib.request import urlopen

import pytest

from tests.sdk.app.kinds import KINDS, THEME, start
from tests.sdk.app.suspects import client, each_noun, shop  # noqa: F401 - fixtures
from tests.support.waiting import until_sync

# ruff: noqa: F811 - imported fixtures

pytestmark = pytest.mark.live


@pytest.mark.parametrize("options", [{"concurrency": 2}, {"max_active": 2}], ids=str)
def test_waiting_suspects_leave_their_slots_to_other_work(shop, options):
    shop.start_suspects(5)
    shop.start("fresh", 20)
    with shop.working(**options):
        until_sync(lambda: shop.count("fresh") == 20 and shop.count("suspect"))
        assert shop.count("suspect") == 1


@each_noun
def test_hundreds_of_suspects_do_not_starve_fresh_work(shop, client):
    shop.start_suspects(300)
    with shop.working(concurrency=2):
        for number in range(20):
            assert client.get(start(client, f"fresh-{number}"), wait=50).phase == "done"
        assert shop.count("suspect") <= 1


def test_waiting_costs_no_attempt(shop, client, ritornello_server):
    jobs = shop.start_suspects(2)
    with shop.working():
        until_sync(lambda: shop.begun)
        waiting = jobs[shop.begun == ["suspect-0"]]
        for _ in range(10):
            until_sync(lambda: client.get(waiting).phase == "stored")
            ritornello_server.clock.advance(2)
        shop.gate.set()
        assert [client.get(job, wait=50).phase for job in jobs] == ["done", "done"]
    assert sorted(shop.begun) == ["suspect-0", "suspect-1"]


@pytest.mark.parametrize("kind", KINDS[2:3], ids=str)
def test_a_run_that_is_kept_apart_is_ready(shop, client, ritornello_server):
    ritornello_server.clock.freeze()
    jobs = shop.start_suspects(2)
    with shop.working():
        until_sync(lambda: shop.begun and client.theme(THEME).stored)
        waiting = jobs[shop.begun == ["suspect-0"]]
        with urlopen(f"{ritornello_server.url}/v1/runs?phase=ready") as response:  # noqa: S310 - our server
            (run,) = json.load(response)["runs"]
    assert (run["id"], run["phase"], run["failures"]) == (waiting, "ready", 1)
    assert run["summary"] == "it waits for a process without another run whose worker has died"
