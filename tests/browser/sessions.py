"""Sessions in the states that the tests of the console need."""

from tests.api.http.client import Client


async def stored(
    caller: Client, reason: str, cause: str = "failed", error: str = "", theme: str = "mail"
) -> str:
    """A session after one attempt, which has published `error`."""
    created = (await caller.post(f"/v1/themes/{theme}/sessions?hold=true")).json
    path, epoch = f"/v1/sessions/{created['id']}", created["epoch"]
    if error:
        answer = await caller.post(
            f"{path}/publish?name=ritornello.error", error.encode(), epoch=epoch
        )
        assert answer.status == 200
    fields = {"cause": cause, "reason": reason, "repeat_after": 3600}
    assert (await caller.post(f"{path}/store", json=fields, epoch=epoch)).status == 200
    return str(created["id"])


async def parked(caller: Client, reason: str = "broken", theme: str = "mail") -> str:
    created = (await caller.post(f"/v1/themes/{theme}/sessions?hold=true")).json
    path = f"/v1/sessions/{created['id']}/park"
    assert (await caller.post(path, json={"reason": reason}, epoch=created["epoch"])).status == 200
    return str(created["id"])


async def parked_ids(caller: Client) -> list[str]:
    page = (await caller.get("/v1/sessions?phase=parked")).json
    return sorted(session["id"] for session in page["sessions"])
