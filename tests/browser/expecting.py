"""Playwright's `expect`. It loads Playwright only when a test of this folder runs."""

from typing import Any


def expect(actual: Any) -> Any:
    from playwright import async_api  # noqa: PLC0415 - only for these tests

    return async_api.expect(actual)
