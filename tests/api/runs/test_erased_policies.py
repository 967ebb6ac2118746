"""No policy of a theme keeps anything of an erased run, and no number of messages does."""

import pytest

from ritornello import App
from ritornello_state.policy import POLICY_RANGES
from tests.api.parked import park, parked
from tests.support.markers import marker, places_in

pytestmark = pytest.mark.live

THEME = "/v1/themes/paced"
EVERY_SETTING = {
    "repeat_ms": 1,
    "backoff": "exponential",
    "repeat_cap_ms": 1000,
    "jitter_permille": 1,
    "lease_ms": 3_600_000,
    "progress_ms": 3_600_000,
    "keep_parked_ms": 3_600_000,
    "max_attempts": 5,
    "max_active": 100,
    "max_sessions": 100,
    "max_active_per_group": 1,
    "max_starts_per_minute": 1_000_000,
    "max_starts_per_minute_per_group": 1,
    "in_order": 1,
    "take_turns": 1,
    "history": "full",
}
FATES = {
    "held": None,
    "finished": "finish?keep=1h",
    "ended without a result": "finish",
    "parked": "park",
    "stored": "store?repeat_after=1h",
}


async def backup_has(caller, text):
    backup = await caller.get("/v1/cluster/snapshot")
    assert backup.status == 200
    return bool(places_in({"backup": backup.body}, text))


async def deliver(caller, name, fate):
    """Let a run with this key and group start, and another of the group wait behind it."""
    for key in (name, f"{name}-next"):
        query = f"key={key}&group={name}&repeat_after=0"
        await caller.post(f"{THEME}/sessions?{query}", b'{"function":"paced"}')
    answer = await caller.post("/v1/acquire", json={"themes": ["paced"], "wait": 30})
    (session,) = answer.json["sessions"]

    path = f"/v1/sessions/{session['id']}"
    await caller.post(f"{path}/send?name=said", name.encode())
    if fate is not None:
        assert (await caller.post(f"{path}/{fate}", epoch=session["epoch"])).status == 200


@pytest.mark.parametrize("fate", FATES.values(), ids=FATES)
async def test_no_backup_has_an_erased_group_with_every_policy_on(node, caller, fate):
    assert EVERY_SETTING.keys() == POLICY_RANGES.keys()
    assert (await caller.patch(f"{THEME}/policy", json=EVERY_SETTING)).status == 200
    erased, other = marker(), marker()
    for name in (erased, other):
        await deliver(caller, name, fate)
    assert await backup_has(caller, erased)

    assert (await App(node.url).change_runs("erase", group=erased)).count == 2
    assert not await backup_has(caller, erased)
    assert await backup_has(caller, other)


async def test_an_erasure_takes_more_parked_messages_than_a_page(caller):
    assert (await caller.patch("/v1/cluster/limits", json={"tick_page": 2})).status == 200
    secret = marker()
    await park(caller, b"other", query="key=bob")
    session_id = await park(caller, *[secret.encode()] * 80)

    assert (await caller.post(f"/v1/runs/{session_id}/erase", json={})).status == 200
    assert not await backup_has(caller, secret)
    assert [message["key"] for message in await parked(caller)] == ["bob"]
