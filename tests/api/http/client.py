"""An HTTP client for tests. It checks every answer against the OpenAPI document."""

import asyncio
import io
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import ClientSession, TCPConnector
from multidict import CIMultiDict
from yarl import URL

from ritornello_api.security.tokens import new_token
from tests.api.http import contract
from tests.api.security.files import entry
from tests.api.servers import Running, server
from tests.support.waiting import PATIENCE_S


@dataclass(frozen=True, slots=True)
class Answer:
    """A complete answer."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.body)

    @property
    def msgpack(self) -> Any:
        return msgspec.msgpack.decode(self.body)

    @property
    def problem(self) -> tuple[int, str]:
        """Status and code of a refusal."""
        return self.status, self.json["code"]


class Client:
    """A client of one server."""

    def __init__(self, session: ClientSession, url: str, headers: Mapping[str, str]) -> None:
        self._session = session
        self._url = url
        self._headers = headers

    async def ask(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        *,
        json: Any = None,
        msgpack: Any = None,
        headers: Mapping[str, str] | None = None,
        epoch: int | None = None,
    ) -> Answer:
        """Send a request. The path is sent exactly as given."""
        given: CIMultiDict[str] = CIMultiDict(self._headers)
        given.update(headers or {})
        if epoch is not None:
            given["Ritornello-Epoch"] = str(epoch)
        if json is not None:
            body, given["Content-Type"] = msgspec.json.encode(json), "application/json"
        if msgpack is not None:
            body, given["Content-Type"] = msgspec.msgpack.encode(msgpack), "application/msgpack"
        url = URL(self._url + path, encoded=True)
        data = None if body is None else io.BytesIO(body)  # aiohttp warns about large `bytes`
        if body is not None:
            given.setdefault("Content-Type", "application/octet-stream")
        async with self._session.request(method, url, data=data, headers=given) as response:
            answer = Answer(response.status, response.headers, await response.read())
        contract.check(method, path, answer.status, answer.headers, answer.body)
        return answer

    async def get(self, path: str, **given: Any) -> Answer:
        return await self.ask("GET", path, **given)

    async def post(self, path: str, body: bytes | None = None, **given: Any) -> Answer:
        return await self.ask("POST", path, body, **given)

    async def put(self, path: str, **given: Any) -> Answer:
        return await self.ask("PUT", path, **given)

    async def delete(self, path: str, **given: Any) -> Answer:
        return await self.ask("DELETE", path, **given)

    async def patch(self, path: str, **given: Any) -> Answer:
        return await self.ask("PATCH", path, **given)

    async def get_until(self, path: str, holds: Callable[[Answer], object]) -> Answer:
        """Poll until `holds` is true for an answer, and return that answer."""
        async with asyncio.timeout(PATIENCE_S):
            while not holds(answer := await self.get(path)):  # noqa: ASYNC110 - over HTTP
                await asyncio.sleep(0.01)
        return answer

    # Common first steps

    async def new(self, theme: int = 7, data: bytes = b"", query: str = "") -> Any:
        """Create a session. It is held, unless the query has `repeat_after`."""
        if "repeat_after" not in query:
            query += "&hold=true" if query else "?hold=true"
        answer = await self.post(f"/v1/themes/{theme}/sessions{query}", data)
        assert answer.status == 201, answer
        return answer.json

    async def stored(self, theme: int = 7, data: bytes = b"", key: str = "") -> str:
        """Create a session that is due at once, and return its id."""
        query = f"?repeat_after=0&key={key}" if key else "?repeat_after=0"
        session_id: str = (await self.new(theme, data, query))["id"]
        return session_id


@asynccontextmanager
async def client(
    running: Running, *, token: str | None = None, headers: Mapping[str, str] | None = None
) -> AsyncIterator[Client]:
    """A client with its own connections."""
    given = dict(headers or {})
    if token is not None:
        given["Authorization"] = f"Bearer {token}"
    ssl = running.client_ssl or False
    async with ClientSession(connector=TCPConnector(ssl=ssl, limit=0)) as session:
        yield Client(session, running.url, given)


@asynccontextmanager
async def token_holders(
    directory: Path, connect: Callable[..., Any] = client, /, **rights: str
) -> AsyncIterator[tuple[Any, ...]]:
    """Yield a node that requires tokens, followed by a client for each name.

    Rights are a scope and optional themes, such as `anna="admin"` or `bob='read ["ship", 7]'`.
    """
    tokens, entries = [new_token() for _ in rights], ""
    for token, (name, right) in zip(tokens, rights.items(), strict=True):
        scope, *themes = right.split(maxsplit=1)
        entries += entry(token, name, f'["{scope}"]', *(f"themes = {one}" for one in themes))
    async with server(directory, tokens=entries) as node, AsyncExitStack() as stack:
        yield node, *[await stack.enter_async_context(connect(node, token=one)) for one in tokens]
