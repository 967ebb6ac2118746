"""The manual's digest sends each item once, whatever fails after a `flush`."""

import subprocess
import sys
from pathlib import Path
from random import Random
from typing import Any

import pytest

import ritornello
from ritornello.testing import LocalServer
from tests.sdk.docs.pages import PAGES, sections
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

ADA = ("digest", "ada")
FLUSHED = "    state.sent += 1\n"

# After a flush, each delivery but every third fails or kills its worker.
FAULTS = """
    if session.attempts % 3 == 1:
        raise OSError
    if session.attempts % 3 == 2:
        os.kill(os.getpid(), 9)
"""
WORKER = """
import os
asyncio.run(app.worker().run())
"""


def recipe(changes: dict[str, str]) -> str:
    """The source of the recipe's app, without the lines that try it."""
    blocks = {section.title: section.blocks for section in sections(PAGES / "how-to.md")}
    handlers = blocks["Digest: collect messages, and send them once"][0].text
    source = blocks[""][0].text + handlers.partition("for item in")[0]
    for old, new in changes.items():
        assert old in source
        source = source.replace(old, new)
    return source


def app_with(after_flush: Any) -> ritornello.App:
    names: dict[str, Any] = {"__name__": "__main__", "after_flush": after_flush}
    changes = {":7601": ":9", FLUSHED: f"{FLUSHED}    after_flush()\n"}
    exec(recipe(changes), names)  # noqa: S102 - our own page
    return names["app"]


def lines_of(mail: ritornello.SessionView) -> list[str]:
    return mail.json(str)[0].split()[1:]


async def mails_of(client: ritornello.Client) -> list[list[str]]:
    jobs = [await client.get(job.id) async for job in client.list("digest-mail", phase="done")]
    return [lines_of(job) for job in jobs]


@pytest.mark.quick
async def test_a_message_during_days_of_retries_joins_the_next_mail(
    ritornello_server: LocalServer,
) -> None:
    is_broken = True

    def after_flush() -> None:
        if is_broken:
            raise OSError

    app = app_with(after_flush)
    client = app.client()
    async with ritornello_server.run(app) as running:
        await client.send(ADA, "item", "early", start="{}")
        await running.advance("21s")
        await client.send(ADA, "item", "late", start="{}")
        await running.advance("3d")
        assert (await client.get(ADA)).phase == "parked"

        is_broken = False
        await client.unpark(ADA)
        await running.advance("21s")
        assert await mails_of(client) == [["early"], ["late"]]


@pytest.mark.parametrize("seed", range(3))
async def test_each_item_is_sent_once_despite_failures(
    seed: int, ritornello_server: LocalServer
) -> None:
    random = Random(seed)

    def after_flush() -> None:
        if random.random() < 0.4:
            raise OSError

    app = app_with(after_flush)
    client = app.client()
    items = [str(number) for number in range(40)]
    async with ritornello_server.run(app) as running:
        for item in items:
            await client.send(ADA, "item", item, start="{}")
            await running.advance(random.choice((0, 0, 5, 20, 25)))
        await running.advance("1d")
        assert [item for mail in await mails_of(client) for item in mail] == items


@pytest.mark.slow
def test_each_item_is_sent_once_despite_kills_and_a_restart(
    ritornello_cluster: Any, tmp_path: Path
) -> None:
    cluster = ritornello_cluster(1)
    changes = {
        "http://127.0.0.1:7601": cluster.urls[0],
        FLUSHED: FLUSHED + FAULTS,
        'handler("digest"': 'handler("digest", repeat_ms=100, repeat_cap_ms=100, lease_ms="2s"',
        'handler("digest-mail"': 'handler("digest-mail", repeat_ms=100, lease_ms="2s"',
        'after="20s"': "after=0.3",
    }
    program = tmp_path / "worker.py"
    program.write_text(recipe(changes) + WORKER)
    workers: list[subprocess.Popen[bytes]] = []

    def keep_worker() -> None:
        if not workers or workers[-1].poll() is not None:
            workers.append(subprocess.Popen([sys.executable, program]))  # noqa: S603 - our program

    def is_idle() -> bool:
        keep_worker()
        jobs = [*client.list("digest"), *client.list("digest-mail")]
        return all(job.phase == "done" for job in jobs)

    items = [f"{number:02}" for number in range(14)]
    with cluster.sync_client() as client:
        try:
            for item in items[:2]:
                client.send(ADA, "item", item, start="{}")
            keep_worker()
            until_sync(lambda: workers[0].poll() is not None)

            # The digest has timed out and flushed, but has not saved that.
            for item in items[2:]:
                client.send(ADA, "item", item, start="{}")
            cluster.kill(0)
            cluster.restart(0)
            until_sync(is_idle)
        finally:
            workers[-1].kill()
            workers[-1].wait()
        mails = [lines_of(client.get(job.id)) for job in client.list("digest-mail")]

    assert workers[0].returncode == -9
    assert mails == [items[:2], items[2:7], items[7:12], items[12:]]
