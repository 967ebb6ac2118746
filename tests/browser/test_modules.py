"""Tests functions of the console's modules."""

from typing import TYPE_CHECKING

import pytest

from tests.api.servers import Running

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

DURATIONS_MS = [1, 999, 1_000, 90_000, 3_600_000, 5_400_500, 86_400_000, 1_234_567_890]
DATA = '{"order": 12345678901234567890, "cents": 1e3, "note": "a \\"b\\", {1}", "none": []}'

MISTAKES = {
    '{"ok": tru}': "Line 1, character 8",
    '{"a": [1, {"b": 2}],\n "c" 3}': "Line 2, character 6",
    "{'a': 1}": "Line 1, character 2",
    '{"a": "x}': "Line 1, character 7",
    '{"a": [1, 2}': "Line 1, character 12",
    '["é😀", 007]': "Line 1, character 8",
    '{"a": 1': "Line 1, character 8",
    '{"a": 1}}': "Line 1, character 9",
    '{"a": [1, {}, [], -2.5e3, "\\u00e9", null]}': None,
    "yes, it is true": None,
}


async def test_durations_and_json_survive_formatting(page: Page, running: Running) -> None:
    await page.goto(running.url)
    durations = """async (all) => {
        const { editable, parseDuration } = await import("/console/app/time.js")
        return all.map((one) => parseDuration(editable(one)))
    }"""
    assert await page.evaluate(durations, DURATIONS_MS) == DURATIONS_MS
    numbers = """async (text) => {
        const { parse, written } = await import("/console/app/data.js")
        return written(parse(text))
    }"""
    shown = '{"order":12345678901234567890,"cents":1000,"note":"a \\"b\\", {1}","none":[]}'
    assert await page.evaluate(numbers, DATA) == shown


async def test_an_error_in_json_has_a_line_and_a_character(page: Page, running: Running) -> None:
    code = """async (texts) => {
        const { mistakeIn } = await import("/console/app/json.js")
        return texts.map((one) => mistakeIn(one)?.split(":")[0])
    }"""
    await page.goto(running.url)
    assert await page.evaluate(code, [*MISTAKES]) == [*MISTAKES.values()]


async def test_a_rewind_warns_that_old_messages_are_sent_again(
    page: Page, running: Running
) -> None:
    code = """async (minutes) => {
        const { consequences } = await import("/console/app/repairs.js")
        const sent = (ago) => ({ kind: "step", name: "pay.send", begun_ms: Date.now() - ago * 6e4 })
        return minutes.map((ago) => consequences([sent(ago)]).length)
    }"""
    await page.goto(running.url)
    recent, old = await page.evaluate(code, [59, 61])
    assert old == recent + 1
