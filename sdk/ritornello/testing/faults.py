"""Faults between clients and servers, on demand.

    with server.faults.drop(of="remove") as fault:
        client.remove(id)          # the answer is lost, so the client repeats the request
    assert fault.happened == 1

Faults affect answers, not requests: for the client, a lost request looks like a lost answer. By
default, faults do not affect background requests of the client, such as heartbeats.
"""

import threading
from collections.abc import Callable, Iterable
from typing import Self

# Background requests of the client
_OWN = frozenset({"heartbeat", "resume", "credit"})

_PUSHES = ("hello", "session", "message", "lease_lost", "draining")
_KNOWN = frozenset(
    {
        *("new", "append", "replace", "remove", "store", "touch", "park", "unpark", "txn"),
        *("take", "acquire", "get", "resume", "credit", "heartbeat", "finish", "send"),
        *("link", "publish", "set_values", "reset_failures", "name", "emit", "follow"),
        *("cancel", "bring_forward", "set_priority"),
        *("policy", "pause", "transfer", "limits"),  # over HTTP
        *_PUSHES,
    }
)

Kind = str  # the name of the method that creates the fault

DROP = "drop"
WITHHOLD = "withhold"
DUPLICATE = "duplicate"
DELAY = "delay"
REFUSE = "refuse"


class Fault:
    """An injected fault. It ends after a number of responses, or with its `with` block."""

    def __init__(
        self,
        faults: Faults,
        kind: Kind,
        *,
        answers: int | None,
        of: str | Iterable[str] | None,
        seconds: float = 0.0,
    ) -> None:
        """`Faults` makes them."""
        if answers is not None and answers < 1:
            raise ValueError(f"answers is {answers}; it must be 1 or more")
        if not seconds >= 0:
            raise ValueError(f"seconds is {seconds}; it must be 0 or more")

        self.kind = kind
        self.seconds = seconds
        self.happened = 0  # how many times
        self._faults = faults
        self._answers = answers  # None: until `end`

        self._of = None if of is None else frozenset((of,) if isinstance(of, str) else of)
        unknown = sorted((self._of or frozenset()) - _KNOWN)
        if unknown:
            known_names = ", ".join(sorted(_KNOWN))
            raise ValueError(
                f"unknown names in `of`: {', '.join(unknown)}; known are {known_names}"
            )

    def end(self) -> None:
        """End this fault."""
        self._faults._end(self)

    @property
    def is_over(self) -> bool:
        """Whether the fault has ended."""
        return self._answers is not None and self.happened >= self._answers

    def _is_of(self, operation: str, *, is_push: bool) -> bool:
        """Whether the fault affects the answers to this operation, or the pushes with this name."""
        if self._of is not None:
            return operation in self._of
        return not is_push and operation not in _OWN

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def __repr__(self) -> str:
        return f"<{self.kind}: {self.happened} times>"


class Faults:
    """Injects faults between clients and servers. This object is thread-safe.

    `of` selects operations by their names in docs/protocol.md (`"append"`, or several), or pushes
    (`"session"`, `"lease_lost"`). Over HTTP the name is the last part of the path, or `new`, `get`,
    `remove`. Without `of`, a fault affects the next responses to your own calls.

    In a function, `"new"` also selects the `txn` that starts one child, and `"get"` the `link`
    that reads children.
    """

    def __init__(self, cut: Callable[[], object]) -> None:
        """`cut` breaks all connections. Use a server's `faults`."""
        self._cut = cut
        self._lock = threading.Lock()
        self._standing: list[Fault] = []
        self._has_hung = False  # whether an answer was withheld, and its connection is still open

    def drop(self, answers: int = 1, *, of: str | Iterable[str] | None = None) -> Fault:
        """Apply the operation, but break the connection before the response.

        Everything else in flight on that connection is lost, too.
        """
        return self._begin(Fault(self, DROP, answers=answers, of=of))

    def withhold(self, answers: int = 1, *, of: str | Iterable[str] | None = None) -> Fault:
        """Drop a response, but keep the connection open, as with a server that hangs.

        The connection breaks when the fault ends, so that clients can find out whether the
        operation was applied.
        """
        return self._begin(Fault(self, WITHHOLD, answers=answers, of=of))

    def duplicate(self, answers: int = 1, *, of: str | Iterable[str] | None = None) -> Fault:
        """Send a response twice. This works only over WebSockets, and not for pushes.

        Raises ValueError if `of` names a push.
        """
        fault = Fault(self, DUPLICATE, answers=answers, of=of)
        if any(fault._is_of(push, is_push=True) for push in _PUSHES):
            raise ValueError("pushes cannot be duplicated: name an operation")
        return self._begin(fault)

    def delay(
        self, seconds: float, answers: int | None = None, *, of: str | Iterable[str] | None = None
    ) -> Fault:
        """Delay responses, and everything after them on the same connection.

        Without `answers`, all responses are delayed until the fault ends.
        """
        return self._begin(Fault(self, DELAY, answers=answers, of=of, seconds=seconds))

    def refuse(self) -> Fault:
        """Drop new connections immediately until the fault ends. Open connections are kept."""
        return self._begin(Fault(self, REFUSE, answers=None, of=()))

    def cut(self) -> None:
        """Break all open connections now."""
        self._cut()

    def clear(self) -> None:
        """End all faults."""
        with self._lock:
            self._standing.clear()
            hung, self._has_hung = self._has_hung, False
        if hung:
            self._cut()

    def _begin(self, fault: Fault) -> Fault:
        with self._lock:
            self._standing.append(fault)
        return fault

    def _end(self, fault: Fault) -> None:
        with self._lock:
            if fault in self._standing:
                self._standing.remove(fault)
            hung = fault.kind == WITHHOLD and self._has_hung
            self._has_hung &= not hung
        if hung:
            self._cut()

    # For the proxy

    @property
    def _is_any(self) -> bool:
        """Whether there are any faults."""
        return bool(self._standing)

    def _refuses(self) -> bool:
        """Whether to break a new connection."""
        with self._lock:
            for fault in self._standing:
                if fault.kind == REFUSE:
                    fault.happened += 1
                    return True
            return False

    def _apply(self, *names: str, is_push: bool = False) -> list[Fault]:
        """Return the faults that affect an answer, and count the answer for each of them.

        `names` are all names that select the answer.
        """
        with self._lock:
            applied = [
                fault
                for fault in self._standing
                if fault.kind != REFUSE
                and any(fault._is_of(name, is_push=is_push) for name in names)
            ]
            for fault in applied:
                fault.happened += 1
                self._has_hung |= fault.kind == WITHHOLD
                if fault.is_over:
                    self._standing.remove(fault)
            return applied
