"""At the start of a worker: waits for what all its runs need, such as a database."""

import asyncio
import time
from collections.abc import Callable
from threading import Event, Thread

from ritornello.client import Client
from ritornello.functions.log import log
from ritornello.runs.lines import error_line

_POLL_S = 0.01
_AGAIN_S = 1.0  # the pause between tries
_QUIET_S = 2.0  # the time before the first log line
_WARN_EVERY_S = 60.0  # the time between log lines


class Need:
    """A service that must answer once before a worker takes runs, or all runs would fail."""

    def __init__(self, name: str, ask: Callable[[], None]) -> None:
        """`ask` raises an error if it gets no answer. It may block for a long time."""
        self._name = name
        self._ask = ask
        self.trouble = ""  # why the worker waits; empty if it does not

    async def wait(self, client: Client, is_stopped: Callable[[], bool], noun: str) -> None:
        """Return when `ask` has succeeded, or when the worker is stopped."""
        is_over = Event()
        self.trouble = f"waiting for {self._name}"
        Thread(target=self._try, args=(is_over,), name="ritornello-need", daemon=True).start()

        tell_s = time.monotonic() + _QUIET_S
        try:
            while not is_over.is_set() and not is_stopped():
                if time.monotonic() > tell_s:
                    tell_s = time.monotonic() + _WARN_EVERY_S
                    log.warning("this worker takes no %ss yet: %s", noun, self.trouble)
                await client.front.wait(client.core.run(lambda: asyncio.sleep(_POLL_S)))
        finally:
            is_over.set()
            self.trouble = ""

    def _try(self, is_over: Event) -> None:
        while not is_over.is_set():
            try:
                self._ask()
            except Exception as error:  # noqa: BLE001 - each driver has its own errors
                why = error_line(type(error).__name__, str(error))
                self.trouble = f"waiting for {self._name}: {why}"
                is_over.wait(_AGAIN_S)
            else:
                is_over.set()
