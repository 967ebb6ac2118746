"""Creates sessions over HTTP, and reads their lists."""

from typing import Any

from aiohttp import ClientSession

LIST = "/v1/themes/7/sessions"


async def new(
    client: ClientSession, theme: int = 7, data: bytes = b"some data", **query: str | float
) -> str:
    query = {"repeat_after": 3600, **query}
    async with client.post(f"/v1/themes/{theme}/sessions", data=data, params=query) as answer:
        assert answer.status == 201, await answer.text()
        found: str = (await answer.json())["id"]
        return found


async def get(client: ClientSession, path: str = LIST, **query: str | int) -> dict[str, Any]:
    async with client.get(path, params=query) as answer:
        assert answer.status == 200, await answer.text()
        found: dict[str, Any] = await answer.json()
        return found


async def pages(
    client: ClientSession, path: str = LIST, **query: str | int
) -> list[list[dict[str, Any]]]:
    found = []
    while True:
        page = await get(client, path, **query)
        found.append(page["sessions"])
        if page["cursor"] is None:
            return found
        query["cursor"] = page["cursor"]


async def ids(client: ClientSession, path: str = LIST, **query: str | int) -> list[str]:
    return [one["id"] for page in await pages(client, path, **query) for one in page]


async def refused(client: ClientSession, **query: str) -> str:
    async with client.get(LIST, params=query) as answer:
        assert answer.status == 400
        assert answer.content_type == "application/problem+json"
        problem = await answer.json()
        assert (problem["code"], problem["outcome"]) == ("bad_request", "not_applied")
        detail: str = problem["detail"]
        return detail
