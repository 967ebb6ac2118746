"""Writes to a cluster until its standard input ends, then reports what has failed or was lost.

The arguments are the cluster's URL and the kinds of load. The first line of input is a token.
"""

import asyncio
import itertools
import json
import secrets
import sys
import time

from aiohttp import ClientError, ClientSession, ClientTimeout

from ritornello import App, Client, RitornelloError

THEME = "load"
DATA = b"begun, done"
PAUSE_S = 0.05
DURATION_MAX_S = 1800


class Load:
    def __init__(self, url, token, client, http):
        self.url, self.token = url, token
        self._client, self._http = client, http
        self._ship = App(url, token=token).function(ship)

    async def client(self, key):
        """Three requests over the connection of the Python client."""
        session = await self._client.new(THEME, DATA[:5], key=key)
        await session.append(DATA[5:])
        await session.store(after=3600)

    async def http(self, key):
        """A request over a new connection, without retries."""
        async with self._http.post(
            f"{self.url}/v1/themes/{THEME}/sessions",
            headers={"Authorization": f"Bearer {self.token}", "Connection": "close"},
            params={"key": key, "repeat_after": "3600"},
            data=DATA,
        ) as answer:
            answer.raise_for_status()

    async def runs(self, key):
        """A run, from its start to its result."""
        run = await self._ship.start(key, key=key)
        assert await run.result(timeout=120) == f"label for {key}"

    async def repeat(self, kind, ending):
        prefix = f"{kind}-{secrets.token_hex(4)}-"
        done, errors, longest = set(), [], (0.0, "")
        for number in itertools.count():
            if ending.done():
                break
            begun_s, at = time.monotonic(), time.strftime("%H:%M:%S")
            try:
                await getattr(self, kind)(f"{prefix}{number}")
                done.add(f"{prefix}{number}")
            except (ClientError, RitornelloError, TimeoutError) as error:
                errors.append(f"{at}: {type(error).__name__}: {error}")
            longest = max(longest, (round(time.monotonic() - begun_s, 3), at))
            await asyncio.sleep(PAUSE_S)
        return {
            "done": len(done),
            "errors": errors,
            "longest_s": longest[0],
            "longest_at": longest[1],
            "lost": [] if kind == "runs" else sorted(done - await self._whole()),
        }

    async def _whole(self):
        return {one.key async for one in self._client.list(THEME) if one.size_bytes == len(DATA)}


async def ship(address: str, items: int = 1) -> str:
    """Stands for the function of examples/kubernetes, which the workers run."""
    raise NotImplementedError


async def main(url, *kinds):
    token = sys.stdin.readline().strip()
    async with Client(url, token=token) as client, ClientSession(timeout=ClientTimeout(30)) as http:
        load = Load(url, token, client, http)
        for kind in kinds:  # the first request also connects
            await getattr(load, kind)(secrets.token_hex(8))
        print("writing", flush=True)  # noqa: T201
        ending = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
        async with asyncio.timeout(DURATION_MAX_S):
            reports = await asyncio.gather(*(load.repeat(kind, ending) for kind in kinds))
    json.dump(dict(zip(kinds, reports, strict=True)), sys.stdout)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
