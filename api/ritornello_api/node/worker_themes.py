"""Knows the themes for which workers have handlers, and their policy defaults.

A worker's record in the state has only its functions. The worker sends its other themes and its
defaults with each renewal, and the node that gets them relays them. So a node that has restarted,
or has missed a relay, knows them after the next renewal.
"""

from collections.abc import Callable
from contextlib import suppress

from msgspec import DecodeError, Struct, msgpack

from ritornello_api.node.readonly import State, Worker

Settings = dict[str, int]  # a policy's settings, by name


class _Handled(Struct, tag=True):
    worker_id: bytes
    themes: tuple[int, ...]
    log_index: int  # the state had the worker at this index
    defaults: dict[int, Settings] = {}  # by theme


_decode = msgpack.Decoder(_Handled).decode


class WorkerThemes:
    """The themes of the workers of all nodes."""

    def __init__(self, state: Callable[[], State], relay: Callable[[bytes], None]) -> None:
        self._state = state
        self._relay = relay
        self._handled: dict[bytes, _Handled] = {}
        self._prune_above = 0

    def of(self, worker: Worker) -> set[int]:
        """The themes of a worker's functions and handlers."""
        themes = {theme for theme, _ in worker.declared}
        handled = self._handled.get(worker.worker_id)
        return themes if handled is None else themes.union(handled.themes)

    def has_handler(self, theme: int, except_id: bytes) -> bool:
        """Whether another live worker has a handler for a theme."""
        workers = self._state().workers
        return any(
            theme in handled.themes and worker_id in workers and worker_id != except_id
            for worker_id, handled in self._handled.items()
        )

    @property
    def knows_all(self) -> bool:
        """Whether this node has heard from each live worker."""
        return all(worker_id in self._handled for worker_id in self._state().workers)

    def live_defaults(self, theme: int) -> list[Settings]:
        """The defaults that live workers have sent for a theme."""
        workers = self._state().workers
        return [
            handled.defaults[theme]
            for worker_id, handled in self._handled.items()
            if theme in handled.defaults and worker_id in workers
        ]

    def announce(
        self, worker_id: bytes, themes: tuple[int, ...], defaults: dict[int, Settings]
    ) -> None:
        """Tell all nodes the themes of a registered worker's handlers, and its defaults."""
        handled = _Handled(worker_id, themes, self._state().applied_index, defaults)
        self._add(handled)
        self._relay(msgpack.encode(handled))

    def on_relayed(self, data: bytes) -> None:
        with suppress(DecodeError):  # nodes relay other things too
            self._add(_decode(data))

    def _add(self, handled: _Handled) -> None:
        previous = self._handled.get(handled.worker_id)
        if previous is None or previous.log_index <= handled.log_index:
            self._handled[handled.worker_id] = handled
        if len(self._handled) > self._prune_above:
            self._prune()

    def _prune(self) -> None:
        """Forget workers that have left. Keep workers whose registration is not applied yet."""
        state = self._state()
        self._handled = {
            worker_id: handled
            for worker_id, handled in self._handled.items()
            if worker_id in state.workers or handled.log_index > state.applied_index
        }
        self._prune_above = 2 * len(self._handled)
