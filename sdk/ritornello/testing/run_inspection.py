"""Finds the parked, failing and busy runs that a test must hear of."""

from collections.abc import Iterable
from contextlib import suppress

import aiohttp
import msgspec

from ritornello.models import SessionPage, SessionView
from ritornello.runs.lines import one_line

_TIMEOUT = aiohttp.ClientTimeout(total=30)
WAITING = ("stored", "ready")  # the phases of a session that waits for its retry


class Seen:
    """The parked and waiting sessions that were in answers to clients."""

    def __init__(self) -> None:
        self._stopped: set[tuple[object, object]] = set()  # ids and epochs

    def note(self, answer: object) -> None:
        """Note the sessions in a decoded answer."""
        if not isinstance(answer, dict):
            return
        for view in (answer, answer.get("session"), *_listed(answer.get("sessions"))):
            if isinstance(view, dict) and view.get("phase") in ("parked", *WAITING):
                self._stopped.add((view.get("id"), view.get("epoch")))

    def note_body(self, body: bytes, content_type: str) -> None:
        """Note the sessions in the body of an HTTP answer."""
        if b"phase" in body:
            is_msgpack = content_type.endswith("msgpack")
            with suppress(msgspec.DecodeError, UnicodeDecodeError):  # such as metrics
                self.note(msgspec.msgpack.decode(body) if is_msgpack else msgspec.json.decode(body))

    def __contains__(self, view: SessionView) -> bool:
        return (view.id, view.epoch) in self._stopped


def _listed(value: object) -> list[object]:
    return value if isinstance(value, list) else []


async def sessions_in(
    url: str, phase: str, themes: Iterable[int], **filters: str
) -> list[SessionView]:
    """Read the sessions of a phase. `url` is the server's own, so that no fault applies."""
    sessions: list[SessionView] = []
    theme_set = set(themes)
    query = {"phase": phase, **filters}
    async with aiohttp.ClientSession(url, timeout=_TIMEOUT, raise_for_status=True) as http:
        while True:
            async with http.get("/v1/sessions", params=query) as answer:
                page = msgspec.json.decode(await answer.read(), type=SessionPage)
            sessions += [view for view in page.sessions if view.theme in theme_set]
            if page.cursor is None:
                return sessions
            query["cursor"] = page.cursor


def name_of(view: SessionView, noun: str) -> str:
    """Name a session or run for the reader of a test's report."""
    return one_line(f"{noun} {view.key or view.id} of {view.theme_name or view.theme}")
