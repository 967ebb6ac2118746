"""Parks messages, and reads them, over HTTP."""

from base64 import b64decode
from typing import Any

from tests.api.http.client import Client

PARKED = "/v1/parked_messages"


async def park(http: Client, *texts: bytes, theme: str = "chat", query: str = "key=ann") -> str:
    """End a new session without receiving these messages. Returns its id."""
    new = (await http.post(f"/v1/themes/{theme}/sessions?hold=true&{query}")).json
    path = f"/v1/sessions/{new['id']}"
    for text in texts:
        await http.post(f"{path}/send?name=said", text)
    assert (await http.delete(path, epoch=new["epoch"])).status == 200
    return new["id"]


async def parked(http: Client, query: str = "") -> list[Any]:
    """The parked messages on all pages."""
    messages = []
    cursor = ""
    while True:
        page = (await http.get(f"{PARKED}?limit=2&{query}{cursor}")).json
        messages += page["messages"]
        if page["cursor"] is None:
            return messages
        cursor = f"&cursor={page['cursor']}"


async def parked_data(http: Client, query: str = "") -> list[bytes]:
    paths = [f"{PARKED}/{message['id']}" for message in await parked(http, query)]
    return [b64decode((await http.get(path)).json["data"]) for path in paths]
