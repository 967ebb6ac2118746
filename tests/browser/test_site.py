"""The website of `make site`: its links, its search, and that it needs no other host."""

import re
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import unquote

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

pytestmark = pytest.mark.needs("chromium", "site")

SITE = Path(__file__).parents[2] / "site"


@pytest.fixture
async def url(page) -> AsyncIterator[str]:
    """The site's address, with a path. A request for anything else fails the test."""
    app = web.Application()
    app.router.add_static("/manual", SITE)
    others: list[str] = []

    async def refuse(route) -> None:
        others.append(route.request.url)
        await route.abort()

    async with TestServer(app) as server:
        found = str(server.make_url("/manual"))
        await page.route(lambda address: not address.startswith(found), refuse)
        yield found
    assert not others


def test_all_links_and_assets_are_in_the_site() -> None:
    pages = set(SITE.rglob("*.html")) - {SITE / "404.html"}
    assert pages
    for path in pages:
        text = path.read_text(encoding="utf-8")
        for tag, target in set(re.findall(r'<(\w+) [^>]*?(?:href|src)="([^"#]+)', text)):
            if tag != "a" or ":" not in target:
                assert (path.parent / unquote(target)).exists(), f"{path}: {target}"


async def test_search_finds_words_and_flags(page, url: str) -> None:
    page.set_default_timeout(120_000)  # the browser builds the index, perhaps on a busy machine
    await page.goto(f"{url}/index.html")
    field = page.get_by_role("textbox", name="Search")
    await field.click()
    await page.get_by_text("Type to start searching").wait_for()
    for words, section in {"debounce": "debounce", "--isolate": "isolated-runs"}.items():
        await field.clear()
        await field.press_sequentially(words)
        link = page.locator(f".md-search-result a[href$='#{section}']")
        await link.first.wait_for(state="attached")


async def test_a_link_to_a_source_file_shows_it(page, url: str) -> None:
    await page.goto(f"{url}/docs/guarantees.html")
    link = page.get_by_role("link", name="test_").first
    name = await link.inner_text()
    await link.click()
    await page.get_by_text(f"def {name}(").wait_for()


async def test_a_page_with_a_diagram_loads_no_script_for_it(page, url: str) -> None:
    await page.goto(f"{url}/docs/transitions.html", wait_until="networkidle")
    assert await page.get_by_role("heading", name="Phases of a session").is_visible()
