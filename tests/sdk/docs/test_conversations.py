"""The manual's recipes for conversations, with the code of the page."""

import json
from dataclasses import replace
from typing import Any

import pytest

import ritornello
from ritornello.errors import SessionNotFound
from ritornello.testing import LocalServer
from tests.sdk.docs.pages import PAGES, run, sections

pytestmark = pytest.mark.live


async def app_of(title: str, changes: dict[str, str]) -> ritornello.App:
    """Define the handler of a recipe, without the lines that try it."""
    blocks = {section.title: section.blocks for section in sections(PAGES / "how-to.md")}
    recipe = blocks[title][0]
    handler = replace(recipe, text=recipe.text.partition("async with app.working")[0])
    names: dict[str, Any] = {"__name__": "__main__"}
    await run([*blocks[""], handler], names, {"127.0.0.1:7601": "127.0.0.1:9", **changes})
    return names["app"]


async def test_a_cart_that_is_brought_forward_lasts_until_its_time_is_over(
    ritornello_server: LocalServer,
) -> None:
    app = await app_of("Hold a conversation", {})
    client, cart = app.client(), ("talk", "ada")
    async with ritornello_server.run(app) as running:
        for product in ("book", "lamp"):
            await client.send(cart, "said", product, start="{}")
            await running.advance("20m")

        await client.store(cart, after=0)  # as the console's "Bring forward" does
        await running.advance("9m")
        quiet = await client.get(cart)
        assert quiet.attempts == 3
        assert json.loads(quiet.data)["lines"] == ["book", "lamp"]

        await running.advance("2m")
        with pytest.raises(SessionNotFound):
            await client.get(cart)


async def test_a_skipped_message_is_copied_once_despite_a_retry(
    ritornello_server: LocalServer,
) -> None:
    saving = "    async with client.txn()"
    app = await app_of(
        "Dead-letter a bad message", {saving: f"    assert session.attempts > 1\n{saving}"}
    )
    client = app.client()
    async with ritornello_server.run(app) as running:
        for amount in (b"\xff", b"2"):
            await client.send(("tally", "ada"), "add", amount, start="0")
        await running.advance("1m")

        tally = await client.get(("tally", "ada"))
        assert (tally.data, tally.messages) == (b"2", ())
        assert len([copy async for copy in client.list("skipped")]) == 1
