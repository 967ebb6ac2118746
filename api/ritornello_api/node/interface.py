"""What the gateway needs of any node: a member of a cluster, or a node in memory."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from ritornello_cluster import Address, MemberStatus, Status
from ritornello_cluster.backups import StateCopy
from ritornello_cluster.double_queue import Callback, Caller, Waiting
from ritornello_cluster.history.keeper import Keeper
from ritornello_cluster.metrics import NodeMetrics, Survey
from ritornello_state import StateMachine


class AnyNode(Protocol):
    """`ritornello_cluster.Node` documents these members."""

    notes: bytes

    @property
    def machine(self) -> StateMachine: ...

    @property
    def history(self) -> Keeper: ...

    @property
    def now_ms(self) -> int: ...

    @property
    def leader(self) -> str | None: ...

    async def start(self, on_started: Callable[[], object]) -> None: ...

    async def stop(self) -> None: ...

    async def failure(self) -> Exception: ...

    def submit_encoded(
        self,
        encoded: bytes,
        callback: Callback,
        *,
        timeout_ms: int | None = None,
        weight: int = 1,
        is_ending: bool = False,
        late: Callback | None = None,
        behind: tuple[Waiting, ...] = (),
        asker: Caller | None = None,
    ) -> Waiting | None: ...

    def consumer(self, name: bytes) -> bytes: ...

    def status(self) -> Status: ...

    def metrics(self) -> NodeMetrics: ...

    async def survey(self, *, busiest: int) -> Survey: ...

    def copy_state(self, *, timeout_ms: int = ...) -> AbstractAsyncContextManager[StateCopy]: ...

    def members(self) -> list[MemberStatus]: ...

    async def transfer(self, to: str, /) -> bool: ...

    async def add_member(
        self, node_id: str, address: Address, /, *, timeout_ms: int | None = None
    ) -> None: ...

    async def remove_member(
        self, node_id: str, /, *, is_forced: bool = False, timeout_ms: int | None = None
    ) -> None: ...
