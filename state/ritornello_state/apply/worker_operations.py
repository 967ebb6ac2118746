"""Applies the operations of workers, which declare their functions.

A declaration is *live* while a worker has it. A function keeps its live declarations and a few
others, in the order of their first appearance. The newest live one *decides*. Without workers, the
last deciding declaration stays. So an old worker that restarts changes nothing.

A renewal changes only the worker's `Pulse`, so checkpoints write each declaration once. The state
never reads the body of a declaration.

As in `session_operations`, each method makes all its checks before it changes anything.
"""

from hashlib import blake2b
from typing import Any

from ritornello_state import limits
from ritornello_state.apply.admin_operations import AdminOperations
from ritornello_state.apply.capacity import Capacity
from ritornello_state.errors import LimitExceeded, Malformed, NameConflict, Refused
from ritornello_state.old_levels import TURNS_LEVEL
from ritornello_state.operations import NameTheme
from ritornello_state.policy import History
from ritornello_state.records import Declaration, Deletion, Function, Pulse, Worker
from ritornello_state.tables import Tables

_KNOWN = (int, str)
_NEW = (int, str, int, int, bytes)


def hash_of(body: bytes) -> str:
    """The hash of a declaration, which identifies it within its function."""
    return blake2b(body, digest_size=8).hexdigest()


def _check(limit: str, value: int, bound: int, least: int = 0) -> None:
    if not least <= value <= bound:
        raise Refused(LimitExceeded(limit, value, bound))


def _check_counts(*counts: int) -> None:
    if not all(0 <= count <= limits.COUNTER_MAX for count in counts):
        raise Refused(Malformed("slots or active is out of range"))


def _has_types(entries: tuple[Any, ...], types: tuple[type, ...]) -> bool:
    return all(type(entry) is tuple and tuple(map(type, entry)) == types for entry in entries)


class WorkerOperations:
    """Applies operations to the workers, functions and deletions of `tables`."""

    def __init__(self, tables: Tables, admin_operations: AdminOperations) -> None:
        self._tables = tables
        self._change_tracker = tables.change_tracker
        self._admin_operations = admin_operations

    def declare(self, operation: tuple[Any, ...]) -> None:
        _, worker_id, name, host, release, slots, active, stored, new = operation
        tables = self._tables
        _check_counts(slots, active)
        _check("worker_bytes", len(worker_id), limits.WORKER_ID_BYTES_MAX, 1)
        _check("worker_chars", max(map(len, (name, host, release))), limits.WORKER_CHARS_MAX)
        _check("worker_functions", len(stored) + len(new), limits.WORKER_FUNCTIONS_MAX)
        if not (_has_types(stored, _KNOWN) and _has_types(new, _NEW)):
            raise Refused(Malformed("a declaration has the wrong fields"))
        if len({entry[0] for entry in (*stored, *new)}) < len(stored) + len(new):
            raise Refused(Malformed("a function is declared twice"))

        declarations = [self._find_declaration(*entry) for entry in stored] + [
            self._make_declaration(*entry) for entry in new
        ]
        declarations.sort(key=lambda declaration: declaration.theme_id)

        # A worker that declares again replaces its record, but keeps its start time.
        previous = tables.workers.get(worker_id)
        started_ms = tables.now_ms if previous is None else previous.started_ms
        declared = tuple([declaration.identity for declaration in declarations])
        worker = Worker(worker_id, name, host, release, slots, started_ms, declared)
        self._check_capacity(
            worker, previous, declarations, len({entry[0] for entry in new} - tables.names.keys())
        )

        # All checks have passed. Nothing below may raise `Refused`.
        for theme_id, function_name, *_ in new:
            self._admin_operations.name_theme((NameTheme.code, theme_id, function_name))
        for declaration in declarations:
            if tables.declaration(*declaration.identity) is None:
                self._add(declaration)

        if previous is not None:
            self._drop(previous)
        pulse = Pulse(worker_id, active, tables.now_ms, tables.now_ms + limits.WORKER_EXPIRES_MS)
        tables.keep_worker(worker)
        tables.keep_pulse(pulse)
        self._change_tracker.on_created(worker)
        self._change_tracker.on_created(pulse)
        self._settle([worker] if previous is None else [previous, worker])

    def _find_declaration(self, theme_id: int, body_hash: str) -> Declaration:
        declaration = self._tables.declaration(theme_id, body_hash)
        if declaration is None:
            raise Refused(Malformed("no declaration has this hash"))
        return declaration

    def _make_declaration(
        self, theme_id: int, name: str, history: int, keep_ms: int, body: bytes
    ) -> Declaration:
        """The stored declaration with this body, or else a new declaration."""
        tables = self._tables
        history_max = History.MINIMAL if tables.level >= TURNS_LEVEL else History.FULL
        if not (
            0 <= theme_id <= limits.THEME_MAX
            and 0 <= history <= history_max
            and 0 <= keep_ms <= limits.TIME_MAX_MS
        ):
            raise Refused(Malformed("theme, history or keep_ms is out of range"))
        _check("name_chars", len(name), limits.NAME_CHARS_MAX, 1)
        _check("declaration_bytes", len(body), limits.DECLARATION_BYTES_MAX)
        theme_name = tables.names.get(theme_id)
        if theme_name is not None and theme_name.name != name:
            raise Refused(NameConflict(theme_id, theme_name.name))

        function = tables.functions.get(theme_id)
        body_hash = hash_of(body)
        number = 1 if function is None else function.declarations[-1].number + 1
        return tables.declaration(theme_id, body_hash) or Declaration(
            theme_id, body_hash, number, tables.now_ms, history, keep_ms, body
        )

    def _check_capacity(
        self,
        worker: Worker,
        previous: Worker | None,
        declarations: list[Declaration],
        name_count: int,
    ) -> None:
        tables = self._tables
        if previous is None:
            _check("workers", len(tables.workers) + 1, limits.WORKERS_MAX)
        if name_count:
            _check("themes", len(tables.names) + name_count, tables.limits.themes)

        growth_bytes = worker.size_bytes - (0 if previous is None else previous.size_bytes)
        for declaration in declarations:
            function = tables.functions.get(declaration.theme_id)
            if function is None:
                growth_bytes += limits.FUNCTION_BYTES
            elif not declaration.worker_count:
                # The declaration gets its first worker, and so becomes live.
                _check("live_declarations", len(function.live) + 1, limits.LIVE_DECLARATIONS_MAX)
            if tables.declaration(*declaration.identity) is None:
                growth_bytes += declaration.size_bytes

        Capacity(tables).check(growth_bytes, has_headroom=True)  # a backlog needs its workers

    def _add(self, declaration: Declaration) -> None:
        tables = self._tables
        if declaration.theme_id not in tables.functions:
            function = Function(declaration.theme_id, declaration.body_hash)
            tables.keep_function(function)
            self._change_tracker.on_created(function)
        tables.keep_declaration(declaration)
        self._change_tracker.on_created(declaration)

    def renew(self, operation: tuple[Any, ...]) -> int:
        _, worker_id, active = operation
        _check_counts(active)
        pulse = self._tables.pulses.get(worker_id)
        if pulse is None:
            return 0

        self._extend(pulse, limits.WORKER_EXPIRES_MS)
        pulse.seen_ms = self._tables.now_ms
        pulse.active = active
        return 1

    def _extend(self, pulse: Pulse, by_ms: int) -> None:
        self._change_tracker.will_change(pulse)
        self._tables.worker_expiries.remove(pulse.expires_ms, pulse.worker_id)
        pulse.expires_ms = self._tables.now_ms + by_ms
        self._tables.worker_expiries.add(pulse.expires_ms, pulse.worker_id)

    def leave(self, operation: tuple[Any, ...]) -> None:
        worker = self._tables.workers.get(operation[1])
        if worker is not None:
            self._drop(worker)
            self._settle([worker])

    def forget_function(self, operation: tuple[Any, ...]) -> int:
        tables = self._tables
        function = tables.functions.get(operation[1])
        if function is None:
            return 0
        if function.worker_count:
            return function.worker_count

        for declaration in list(function.declarations):
            self._forget(function, declaration)
        self._change_tracker.will_remove(function)
        del tables.functions[function.theme_id]
        tables.size_bytes -= limits.FUNCTION_BYTES
        tables.follow_declaration(function.theme_id)
        return 0

    def delete_history(self, operation: tuple[Any, ...]) -> None:
        _, session_id, keep_ms = operation
        tables = self._tables
        if not (0 < session_id <= limits.COUNTER_MAX and 0 < keep_ms <= limits.TIME_MAX_MS):
            raise Refused(Malformed("session_id or keep_ms is out of range"))

        _check("state_bytes", tables.used_bytes + limits.DELETION_BYTES, tables.limits.state_bytes)
        expires_ms = tables.now_ms + keep_ms
        tables.delete(Deletion(session_id, tables.applied_index, expires_ms, only_details=False))

    def tick(self, operation: tuple[Any, ...]) -> int:
        """Apply a Tick, and drop a page of expired workers and of expired deletions."""
        tables = self._tables
        term = tables.term
        now_ms = self._admin_operations.tick(operation)
        if tables.workers:
            # A new leader gives all workers more time, because they could not renew without a
            # leader.
            if tables.term > term:
                while (pulse := self._expiring(now_ms + limits.WORKER_GRACE_MS - 1)) is not None:
                    self._extend(pulse, limits.WORKER_GRACE_MS)
            self._expire_workers(tables.limits.tick_page)

        tables.expire_deletions(tables.limits.tick_page)
        return now_ms

    def _expiring(self, until_ms: int) -> Pulse | None:
        """The heartbeat that expires first, if it expires by `until_ms`."""
        first = self._tables.worker_expiries.first()
        return None if first is None or first[0] > until_ms else self._tables.pulses[first[1]]

    def _expire_workers(self, count: int) -> None:
        expired: list[Worker] = []
        while count > 0:
            pulse = self._expiring(self._tables.now_ms)
            if pulse is None:
                break

            worker = self._tables.workers[pulse.worker_id]
            count -= 1 + len(worker.declared)
            self._drop(worker)
            expired.append(worker)
        self._settle(expired)

    def _drop(self, worker: Worker) -> None:
        """Remove a worker. `_settle` must follow."""
        tables = self._tables
        pulse = tables.pulses.pop(worker.worker_id)
        self._change_tracker.will_remove(pulse)
        self._change_tracker.will_remove(worker)
        tables.worker_expiries.remove(pulse.expires_ms, pulse.worker_id)
        del tables.workers[worker.worker_id]
        tables.count_worker(worker, -1)

    def _settle(self, workers: list[Worker]) -> None:
        """Find the deciding declarations of these workers' functions, and forget old ones."""
        for theme_id in dict.fromkeys(theme for worker in workers for theme, _ in worker.declared):
            function = self._tables.functions[theme_id]
            live = function.live
            if live and live[0].body_hash != function.deciding_hash:
                self._change_tracker.will_change(function)
                function.deciding_hash = live[0].body_hash
            self._tables.follow_declaration(theme_id)

            # Keep only a few declarations without a worker. The deciding declaration always stays.
            unused = [
                declaration for declaration in function.declarations if not declaration.worker_count
            ]
            droppable = [
                declaration
                for declaration in unused
                if declaration.body_hash != function.deciding_hash
            ]
            for declaration in droppable[: max(len(unused) - limits.EARLIER_DECLARATIONS, 0)]:
                self._forget(function, declaration)

    def _forget(self, function: Function, declaration: Declaration) -> None:
        self._change_tracker.will_remove(declaration)
        function.declarations.remove(declaration)
        self._tables.size_bytes -= declaration.size_bytes
