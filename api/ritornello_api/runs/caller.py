"""What the logic of runs needs from a request."""

from collections.abc import Mapping
from typing import Any, Protocol

from ritornello_api.node.gateway import Gateway
from ritornello_api.runs.history_search import HistorySearch
from ritornello_api.schemas.requests import Request
from ritornello_api.schemas.responses import SessionView
from ritornello_api.security import Principal
from ritornello_state.operations import Target


class Caller(Protocol):
    """A client with its permissions and its timeout. `http.calls.Call` explains the methods."""

    principal: Principal
    timeout_ms: int

    @property
    def gateway(self) -> Gateway: ...
    @property
    def history_search(self) -> HistorySearch: ...
    async def catch_up(self) -> None: ...
    async def session_of(self, target: Target, wait_ms: int = 0) -> SessionView | None: ...
    def audit(self, act: str, details: Mapping[str, Any], *, is_done: bool = True) -> None: ...
    async def submit(
        self,
        encoded: bytes,
        *,
        weight: int = 1,
        is_ending: bool = False,
        asked: Request | None = None,
        is_logged: bool = True,
    ) -> object: ...
