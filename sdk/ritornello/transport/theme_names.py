"""Sends the names of used themes to the cluster, which can then show the names.

Requests contain only the numbers, which earlier releases understand too.
"""

from collections.abc import Callable, Collection
from typing import Any

from ritornello.common.names import NAMED, theme_name
from ritornello.transport.requests import Request

# Before these operations, the client sends the name of the theme. Reading a theme needs no name.
OPS = frozenset({"new", "send", "acquire", "credit", "txn"})


class ThemeNames:
    """The names that were sent over one connection."""

    def __init__(self, send_first: Callable[[Request], None]) -> None:
        self._send_first = send_first
        self._is_understood = False
        self._used: set[int] = set()
        self._untold: list[str] = []

    def use(self, fields: dict[str, Any]) -> None:
        """Send the names of themes that a request uses for the first time."""
        for operation in fields.get("operations", ()):
            if operation["op"] in OPS:
                self.use(operation)
        for theme in fields.get("themes") or (fields.get("theme"),):
            if theme is not None and theme >= NAMED and theme not in self._used:
                self._used.add(theme)
                self._untold += filter(None, (theme_name(theme),))
                self._tell()

    def begin(self, knows: Collection[str]) -> None:
        """Start when the server's `hello` arrives. Requests may have been sent before that."""
        self._is_understood = "functions" in knows
        self._tell()

    def end(self) -> None:
        """Forget the names when the connection closes, to send them again over the next one."""
        self._is_understood = False
        self._used.clear()
        self._untold.clear()

    def _tell(self) -> None:
        if self._is_understood and self._untold:
            fields = {"op": "name", "themes": self._untold}
            self._untold = []
            self._send_first(Request(fields, is_own=True))
