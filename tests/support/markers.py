"""Searches everything that a cluster stores or says for a marker in a test's values.

    async with searched_cluster(tmp_path) as nodes:
        secret = marker()
        ...  # use it with App(nodes.cluster.urls)
        assert await nodes.places_with(secret) == []

A test should also find a marker that must be there. Otherwise a broken search would pass.
"""

import asyncio
import json
import secrets
from base64 import b64encode, urlsafe_b64encode
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from aiohttp import ClientSession

from ritornello_api.dev.local_cluster import LocalCluster

_PATIENCE_S = 60  # generous, for busy machines
_SILENCE_S = 0.3  # ends the reading of a stream
_LISTS = ("sessions?limit=1000", "runs?limit=1000", "runs?limit=1000&ended=true")
_OTHERS = (
    *("run_counts", "run_counts?ended=true", "run_counts?by=group", "questions", "functions"),
    *("workers", "themes", "activity", "cluster", "members", "events?from=0"),
)
_OF_EACH = ("sessions/{}", "sessions/{}/output", "runs/{}", "runs/{}/steps?limit=1000")


def marker() -> str:
    """A new text that no data has by chance. It is valid as a key, and JSON does not escape it."""
    return "mark" + secrets.token_hex(8)


def forms_of(text: str) -> set[bytes]:
    """A text as it is, in hexadecimal, and in Base64 at each of its three alignments."""
    data = text.encode()
    whole = (data[skip : skip + (len(data) - skip) // 3 * 3] for skip in range(3))
    coded = {encode(one) for one in whole for encode in (b64encode, urlsafe_b64encode)}
    return {data, data.hex().encode(), data.hex().upper().encode(), *coded}


def places_in(contents: Mapping[str, bytes], *markers: str) -> list[str]:
    """The names of the contents that have one of the markers."""
    forms = [form for one in markers for form in forms_of(one)]
    return sorted(name for name, data in contents.items() if any(one in data for one in forms))


def files_in(directory: Path) -> dict[str, bytes]:
    """All bytes of all files below a directory, by relative path."""
    while True:
        with suppress(FileNotFoundError):  # a node has renamed it, so read all again
            paths = [one for one in directory.rglob("*") if not (one.is_dir() or one.is_socket())]
            return {str(one.relative_to(directory)): one.read_bytes() for one in paths}


class Nodes:
    """Three processes, and what they store and say."""

    def __init__(self, directory: Path, arguments: Iterable[str]) -> None:
        self.lines: list[str] = []  # of all logs
        self.ids: set[str] = set()  # to ask for; lists add theirs, so that removed runs stay here
        self.cluster = LocalCluster(
            directory,
            http_port=0,
            arguments=[*arguments],
            on_line=lambda node, line: self.lines.append(f"{node} {line}"),
        )

    async def places_with(self, *markers: str) -> list[str]:
        """The files, backups, logs, metrics and answers that have one of the markers."""
        return places_in(await self.everything(), *markers)

    async def everything(self) -> dict[str, bytes]:
        """All contents by name, for several searches with `places_in`."""
        answers = await self.answers()  # first, because a backup writes a checkpoint
        return answers | self.files() | {"logs": "\n".join(self.lines).encode()}

    def files(self) -> dict[str, bytes]:
        """The files of all nodes. This sends no request, so an idle cluster stays idle."""
        return files_in(self.cluster.directory)

    async def answers(self) -> dict[str, bytes]:
        """A new backup, the metrics and the HTTP answers of each node that runs."""
        nodes = [one for one in self.cluster.nodes.values() if one.is_alive]
        found = await asyncio.gather(*(answers_of(one.url, self.ids) for one in nodes))
        return {
            f"{node.name} {path}": data
            for node, answers in zip(nodes, found, strict=True)
            for path, data in answers.items()
        }


async def answers_of(url: str, ids: set[str]) -> dict[str, bytes]:
    """What one node answers, also about these ids. Adds the ids in its lists to them."""
    async with ClientSession(url) as http:
        found = {"backup": await _read(http, "/v1/cluster/snapshot")}
        assert found["backup"].startswith(b"SQLite"), found["backup"]
        paths = ["/metrics", *(f"/v1/{one}" for one in _OTHERS)]
        for name in _LISTS:
            data = found[f"/v1/{name}"] = await _read(http, f"/v1/{name}")
            listed = json.loads(data)[name.partition("?")[0]]
            assert len(listed) < 1000, "the search reads only one page"
            ids.update(one["id"] for one in listed)
            for one in listed:
                if "end" in one:  # each round has its own details
                    run, end = f"/v1/runs/{one['id']}", one["end"]
                    paths += [f"{run}?end={end}", f"{run}/steps?end={end}"]
        paths += [f"/v1/{path.format(id)}" for id in ids for path in _OF_EACH]
        answers = await asyncio.gather(*(_read(http, one) for one in paths))
        return found | dict(zip(paths, answers, strict=True))


async def _read(http: ClientSession, path: str) -> bytes:
    async with asyncio.timeout(_PATIENCE_S):
        while (response := await http.get(path)).status in {429, 503, 504}:
            response.close()
            await asyncio.sleep(0.2)
        async with response:
            is_missing = response.status == 404 and b"_not_found" in await response.read()
            assert response.ok or is_missing, (path, await response.text())
            if response.content_type != "text/event-stream":
                return await response.read()
            data = b""
            with suppress(TimeoutError):
                while piece := await asyncio.wait_for(response.content.readany(), _SILENCE_S):
                    data += piece
            return data


@asynccontextmanager
async def searched_cluster(directory: Path, *arguments: str) -> AsyncIterator[Nodes]:
    """Three nodes that are ready, with these flags of `serve`."""
    nodes = Nodes(directory, arguments)
    async with nodes.cluster:
        await nodes.cluster.wait_until_ready(timeout_s=_PATIENCE_S)
        yield nodes
