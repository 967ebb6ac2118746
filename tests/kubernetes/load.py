"""Writes to a cluster until its standard input ends, then reports what has failed or was lost.

The arguments are the cluster's URL and the kinds of load. The first line of input is a token.
"""

import asyncio
import itertools
import json
import re
import secrets
import sys
import time

from aiohttp import ClientError, ClientSession, ClientTimeout

from ritornello import App, Client, RitornelloError

THEME = "load"
DATA = b"begun, done"
PAUSE_S = 0.05
DURATION_MAX_S = 1800
PARCEL_SIZES = (60, *[2] * 14)  # an item takes 0.1 s
DRAIN_MAX_S = 180


class Load:
    def __init__(self, url, token, client, http):
        self.url, self.token = url, token
        self._client, self._http = client, http
        self._ship = App(url, token=token).function(ship)
        self._sizes = itertools.cycle(PARCEL_SIZES)
        self._items = {}  # of each parcel, by its key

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

    async def parcels(self, key):
        """A session for the handler of examples/kubernetes. Its result is checked at the end."""
        self._items[key] = next(self._sizes)
        await self._client.new("parcel", str(self._items[key]), key=key, after=0)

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
            **await self._check(kind, done),
        }

    async def _check(self, kind, keys):
        if kind == "parcels":
            return await self._check_parcels(keys)
        return {"lost": [] if kind == "runs" else sorted(keys - await self._whole())}

    async def _check_parcels(self, keys):
        """A parcel is lost unless it ends with each of its items once, and in order."""
        for _ in range(DRAIN_MAX_S):
            theme = await self._client.theme("parcel")
            if not theme.ready + theme.active + theme.stored:
                break
            await asyncio.sleep(1)

        report = {"lost": [], "resumed": 0, "retried": 0}
        for key in sorted(keys):
            parcel = await self._client.get(("parcel", key))
            packed = re.findall(rb"item (\d+) packed in epoch (\d+)", parcel.data)
            numbers = [int(number) for number, _ in packed]
            if parcel.phase != "done" or numbers != list(range(1, self._items[key] + 1)):
                report["lost"].append(key)
            if len({epoch for _, epoch in packed}) > 1:
                report["resumed"] += 1
            if parcel.attempts > 1:
                report["retried"] += 1
        return report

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
