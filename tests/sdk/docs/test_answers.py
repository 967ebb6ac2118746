"""The manual's recipes for requests with an answer, with the code of the page."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace

import pytest

import ritornello
from ritornello.errors import RunParked
from ritornello.testing import LocalServer
from tests.sdk.docs.pages import PAGES, run, sections

pytestmark = pytest.mark.live


async def recipe(title: str, changes: dict[str, str], **names: object) -> SimpleNamespace:
    """Define the functions of a recipe in a new app, without the lines that try them."""
    (section,) = (one for one in sections(PAGES / "recipes.md") if one.title == title)
    block = section.blocks[0]
    names |= {"__name__": "__main__", "ritornello": ritornello}
    names["app"] = ritornello.App(secrets=["fb" * 32])
    await run([replace(block, text=block.text.partition("async with server")[0])], names, changes)
    return SimpleNamespace(**names)


@pytest.fixture(params=["plain", "sealed"])
def sealing(request: pytest.FixtureRequest) -> dict[str, str]:
    """The changes of the page's code that seal its functions, or none."""
    if request.param == "plain":
        return {}
    return {
        "@app.function(": "@app.function(sealed=True, ",
        "@app.function\n": "@app.function(sealed=True)\n",
    }


@pytest.fixture
async def shop(
    ritornello_server: LocalServer, sealing: dict[str, str]
) -> AsyncIterator[SimpleNamespace]:
    """The entity. Its replies raise the error in `outage`, if there is one."""
    outage: list[Exception] = []
    changes = sealing | {
        "    with suppress(": "    if outage:\n        raise outage[0]\n    with suppress("
    }
    shop = await recipe("Ask an entity", changes, outage=outage)
    async with ritornello_server.run(shop.app) as shop.running:
        yield shop


async def add(shop: SimpleNamespace, cents: int, key: str | None) -> object:
    return await (await shop.ask_cart.start("ann", "add", cents, key=key)).result(timeout="1h")


async def park_cart(shop: SimpleNamespace) -> None:
    """Let the entity fail in its reply to `first`, until that request has given up."""
    shop.outage.append(ritornello.Park("broken"))
    assert await add(shop, 1, "first") == {"error": "unknown"}
    with pytest.raises(RunParked):
        await (await shop.cart.get("ann")).result()
    shop.outage.clear()


async def test_requests_in_order_count_once_despite_repeats_retries_and_kills(
    ritornello_server: LocalServer, sealing: dict[str, str]
) -> None:
    failing = {2}
    fails = "    if len(items) in failing:\n        failing.clear()\n        raise OSError\n"
    changes = sealing | {"    return sum(": f"{fails}    return sum("}
    shop = await recipe("Answer requests in order", changes, failing=failing)
    async with ritornello_server.run(shop.app) as running:
        running.kill()
        runs = [await shop.add_item.start(1, group="ann", key=key) for key in "12132"]
        assert [await one.result() for one in runs] == [1, 2, 1, 3, 2]
    assert not failing


async def test_an_entity_answers_each_request_once_despite_repeats_retries_and_kills(
    shop: SimpleNamespace,
) -> None:
    shop.running.kill()
    shop.outage.append(OSError())
    runs = await asyncio.gather(
        *(shop.ask_cart.start("ann", "add", 1, key=key) for key in "123" * 2)
    )
    await shop.running.advance(0)
    shop.outage.clear()
    totals = [(await one.result())["total"] for one in runs]
    assert sorted(totals[:3]) == [1, 2, 3]
    assert totals[3:] == totals[:3]


async def test_a_request_without_a_key_is_refused_and_blocks_no_other(
    shop: SimpleNamespace,
) -> None:
    assert await add(shop, 5, None) == {"error": "needs a key"}
    assert await add(shop, 1, "first") == {"total": 1}


@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_a_late_reply_does_not_block_the_entity(
    shop: SimpleNamespace, *, is_forgotten: bool
) -> None:
    await park_cart(shop)
    if is_forgotten:
        await shop.running.advance("2h")
    await (await shop.cart.get("ann")).unpark()
    assert await add(shop, 10, "second") == {"total": 11}


async def test_a_reused_key_never_gets_the_earlier_answer(shop: SimpleNamespace) -> None:
    await park_cart(shop)
    await shop.running.advance("2h")
    again = await shop.ask_cart.start("ann", "add", 10, key="first")
    await shop.running.advance(0)
    await (await shop.cart.get("ann")).unpark()
    assert await again.result() == {"total": 11}
