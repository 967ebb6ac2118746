"""Logs when a client loses its connection to the cluster, and when it is connected again."""

import asyncio
import logging

import aiohttp

from ritornello.common.log import Log
from ritornello.runs.lines import one_line

_log = Log("ritornello")

_DELAY_S = 2.0  # shorter outages are not logged


def cause_of(error: BaseException) -> str:
    """Describe a connection error, with advice on its usual cause."""
    text = str(error) or type(error).__name__
    if isinstance(error, aiohttp.ServerDisconnectedError):
        return f"{text} (if this happens every time, use https:// or another port)"
    if isinstance(error, aiohttp.ClientConnectorSSLError):
        return f"{text} (if the server has no TLS, use http://)"
    if "header injection" in text:
        return f"{text} (if the token is from a file, strip its line end)"
    return text


class Outage:
    """Logs the outages of one client."""

    def __init__(self, start_s: float = 0) -> None:
        self._start_s = start_s  # extra delay of the warning, if the client must start its server
        self._missing: set[object] = set()
        self._connected: set[object] = set()
        self._is_news = True  # log the next connection, because it is the first or follows a loss
        self._why = ""
        self._lasts = False
        self._logged: set[bool] = set()  # the values of `_lasts` that were logged
        self._timer: asyncio.TimerHandle | None = None

    def begun(self, connection: object, why: str, *, lasts: bool = False) -> None:
        """Record that a connection is missing, and why.

        `lasts` means that retries will not help until somebody fixes the cause. Such an outage is
        logged at once.
        """
        if connection in self._connected:
            self._connected.remove(connection)
            self._is_news = True
        self._missing.add(connection)
        self._why = why
        self._lasts = lasts

        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(
                _DELAY_S + self._start_s, self._warn
            )
        if lasts and True not in self._logged:
            self._timer.cancel()
            self._warn()

    def _warn(self) -> None:
        self._logged.add(self._lasts)
        _log.warning(
            "not connected, trying again: %s", one_line(self._why), extra={"code": "not_connected"}
        )

    def over(self, connection: object, url: str = "") -> None:
        """Record that a connection to `url` is open. Without `url`, it is no longer needed."""
        if url:
            self._connected.add(connection)
        else:
            self._connected.discard(connection)

        if connection not in self._missing:
            return
        self._missing.remove(connection)
        if self._missing or self._timer is None:
            return

        if url and (self._logged or self._is_news):
            self._is_news = False
            # If the outage was logged as a warning, log its end as a warning too.
            _log.log(
                logging.WARNING if self._logged else logging.INFO,
                "connected to %s",
                url,
                extra={"code": "connected"},
            )
        self._timer.cancel()
        self._timer = None
        self._logged.clear()
