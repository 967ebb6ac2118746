"""Starts the runs of committed rows, each exactly once.

The cluster has one session for each table: the *receipt*. It lists the rows whose runs were started
last. A relay repeats this:

1. Read the receipt.
2. Delete its rows from the table.
3. Read the next rows, and mark them, so that no other cluster starts them: see `marks`.
4. In one transaction of the cluster, start their runs and list them in the receipt. The transaction
   fails if the receipt has changed since step 1.

So each row that was ever started is deleted, or is in the receipt. Relays of one cluster need no
locks and no leases, and can die or hang anywhere. Idempotency keys would expire in a long outage. A
run's key may be gone too. No transaction of the database waits for the cluster, but relays must
take turns.

A copy of the database has the same receipt. So the receipt lists rows by *place*: a hash of the
relay's host name and the table's address. Steps 2 and 4 concern only the rows of the relay's own
place. One table can have many places, so step 3 deletes each row that it finds in the receipt.
"""

from contextlib import suppress
from hashlib import sha256
from socket import gethostname

import msgspec

from ritornello import fields as build
from ritornello.app.base import AppBase
from ritornello.common.clock import now_s
from ritornello.common.log import Log
from ritornello.common.names import OUTBOX_THEME
from ritornello.errors import (
    BadRequest,
    Forbidden,
    KeyConflict,
    LimitExceeded,
    RequestError,
    RevisionMismatch,
    RitornelloError,
    SealBroken,
    SecretMissing,
    SessionNotFound,
    TxnAborted,
)
from ritornello.fields import Fields
from ritornello.functions.backend.large_values import LARGE_BYTES
from ritornello.functions.backend.other_runs import read_all
from ritornello.functions.calling.repeats import check_repeat, input_checksum
from ritornello.functions.definition import Definition
from ritornello.functions.job_definition import JobDefinition
from ritornello.functions.values.sealing import Seal, opened_call
from ritornello.limits import pages_of
from ritornello.models import SessionView
from ritornello.outbox.marks import UNKNOWN, Marker, error_of, mark_in
from ritornello.outbox.rows import TABLE, Row, Start, Table, name_row, start_in, wall_ms
from ritornello.runs.records import Call
from ritornello.runs.values import is_sealed
from ritornello.sessions.bridge import run
from ritornello.sync import Client
from ritornello.transport.requests import Request

_PAGE_ROWS = 100
_PAGE_BYTES = 1 << 20
_OTHER_PLACES = 32  # a receipt keeps the places that started rows most recently
_TIMEOUT_S = 10.0
_ROW_PAUSE_MS = 30_000  # after a refusal that concerns one row
_KEY_PAUSE_MS = 1_000  # while a cancelled run still has the key of a row
_NEVER_MS = 2**62  # the `retry_ms` of a row whose key has another job
_FUNCTION_PAUSE_S = 1.0  # after a refusal that concerns all rows of a function
_STRANDED_MS = 600_000  # longer than most deployments
_REPEAT_S = 60.0  # the least time between log lines about the same problem
_NOT_DELETED = (
    "deleted rows are still there. Turn off row-level security for the table, and read it from the "
    "primary"
)
_SECURED = (
    f"SELECT oid::regclass::text FROM pg_class WHERE relname = '{TABLE}' "  # noqa: S608
    "AND row_security_active(oid)"
)

_log = Log("ritornello.outbox")


class Relay:
    """Moves the rows of an app from a table to the cluster. For one thread."""

    def __init__(self, app: AppBase, table: Table) -> None:
        self._app = app
        self._table = table
        self._marker = Marker(table, is_test=app._parts.test_environment is not None)
        self._just_deleted: set[str] = set()  # the last page that this drain has started
        self._place = "@" + sha256(f"{gethostname()} {table.place}".encode()).hexdigest()[:16]
        self._paused: dict[str, float] = {}  # when the pause of each function ends
        self._due_ms = 0  # rows with a later `retry_ms` are paused
        self._stuck_ms = 0  # since when a drain has started no run
        self._logged: dict[str, float] = {}  # when each subject was last logged

    def drain(self) -> None:
        """Start the runs of all rows that are due. Raises errors of database and cluster."""
        count = _PAGE_ROWS
        deleted: set[str] = set()
        self._just_deleted = set()
        self._end_pauses()
        while self._due(1):
            client = run(self._app.sync._opened())
            cluster = _cluster_of(client)
            receipt = self._receipt(client)
            if _cluster_of(client) != cluster:
                continue  # the receipt may be that of either cluster
            if receipt.phase == "parked":
                raise RitornelloError(
                    f"its receipt is parked. Run `ritornello sessions unpark {receipt.id}`"
                )

            entries = msgspec.json.decode(receipt.chunks[0])
            foreign_entries = _foreign_entries(entries, self._place)
            if uids := {*entries} - {*foreign_entries, self._place, *self._just_deleted}:
                self._table.delete(sorted(uids))

            # A relay at another place may have started some of these rows, and not deleted them.
            rows = self._due(count)
            started = {row.uid for row in rows}.intersection(entries)
            if started:
                if started & deleted:
                    raise RitornelloError(_NOT_DELETED)
                deleted = started
                self._table.delete(sorted(started))
            elif page := self._before_conflict(self._page(self._free_rows(rows, cluster))):
                # The timeout counts from before the marks, so that no start outlasts them.
                deadline_s = now_s() + _TIMEOUT_S
                page = self._marked(page, cluster)
                # A restored copy has the same receipt, so it would accept the start.
                if page and _cluster_of(client) == cluster:
                    count = self._send(client, receipt, foreign_entries, page, deadline_s)

    def look_for_strangers(self) -> None:
        """Warn about old rows that this app cannot start, such as those of a renamed function."""
        functions = ["", *(definition.name for definition in self._app._parts.work)]
        function = self._table.stranger(functions, wall_ms() - _STRANDED_MS)
        if function is not None:
            _log.warning(
                "runs of %s have waited in %s for over 10 minutes: start a worker that has this "
                "function or handler, or delete its rows",
                function,
                TABLE,
                extra={"code": "outbox_rows_stranded"},
            )

    def look_for_row_security(self) -> None:
        """Warn if PostgreSQL may hide rows from this relay. Their runs would never start."""
        if self._table.vendor != "postgresql":
            return
        if table := self._table.scalar(_SECURED):
            _log.error(
                "row-level security can hide rows of %s from this worker, so their runs may never "
                "start. Run ALTER TABLE %s DISABLE ROW LEVEL SECURITY",
                table,
                table,
                extra={"code": "outbox_row_security"},
            )

    def complain(self, subject: str, text: str, *, code: str) -> None:
        """Log an error, at most once a minute for each subject."""
        if now_s() - self._logged.get(subject, -float("inf")) >= _REPEAT_S:
            self._logged[subject] = now_s()
            _log.error("%s", text, extra={"code": code})

    def _end_pauses(self) -> None:
        """End the pauses whose time is up.

        A drain does this when it begins, and after it has started runs. If it did so more often, a
        slow relay would try the refused rows again and again, and never reach the rows behind them.
        """
        self._resume_functions()
        self._due_ms = wall_ms()
        self._stuck_ms = self._due_ms

    def _end_old_pauses(self) -> None:
        """Retry paused rows while refusals go on. The intervals double, so the drain advances."""
        self._resume_functions()
        now_ms = wall_ms()
        if now_ms - self._due_ms > max(self._due_ms - self._stuck_ms, _ROW_PAUSE_MS):
            self._due_ms = now_ms

    def _resume_functions(self) -> None:
        now = now_s()
        self._paused = {name: end_s for name, end_s in self._paused.items() if end_s > now}

    def _due(self, count: int) -> list[Row]:
        names = [definition.name for definition in self._app._parts.work]
        ready = [name for name in names if name not in self._paused]
        return self._table.due(ready, self._due_ms, count)

    def _receipt(self, client: Client) -> SessionView:
        key = self._table.name(name_row())
        try:
            return client.get((OUTBOX_THEME, key), timeout=_TIMEOUT_S)
        except SessionNotFound:
            client.new(
                OUTBOX_THEME,
                b"[]",
                key=key,
                after="3650d",
                on_conflict="return_existing",
                timeout=_TIMEOUT_S,
            )
        return client.get((OUTBOX_THEME, key), timeout=_TIMEOUT_S)

    def _free_rows(self, rows: list[Row], cluster: str) -> list[Row]:
        """Pause each function at its first row that another cluster holds. Returns the rest."""
        free: list[Row] = []
        for row in rows:
            mark = mark_in(row.error)
            if mark and self._marker.holds(mark, cluster):
                if row.function not in self._paused:
                    self._marker.wait_for(row, mark, cluster)
                self._paused[row.function] = now_s() + _FUNCTION_PAUSE_S
                other = mark.heir if mark.is_of(cluster) else mark.cluster
                self.complain(
                    f"cluster {other}",
                    f"the cluster {other} starts runs of {row.function} from {TABLE}, but this "
                    f"program uses the cluster {cluster}. If both are running, the runs are split "
                    "between them: stop the programs of one, or give each its own database",
                    code="outbox_other_cluster",
                )
            elif row.function not in self._paused:
                free.append(row)
        return free

    def _marked(self, page: list[tuple[Row, Fields]], cluster: str) -> list[tuple[Row, Fields]]:
        """The page with this cluster's marks. It is empty if another relay was faster."""
        marked = self._marker.mark([row for row, _ in page], cluster)
        if marked is None:
            return []

        for row, _ in page:
            if (expired := mark_in(row.error)) and not expired.is_of(cluster):
                _log.error(
                    "the cluster %s takes over a run of %s with the key %r. The cluster %s has "
                    "left it in %s, and may have started it too",
                    *(cluster, row.function, start_in(row.start).key, expired.cluster, TABLE),
                    extra={"code": "outbox_taken_over"},
                )
        return [(row, operation) for row, (_, operation) in zip(marked, page, strict=True)]

    def _page(self, rows: list[Row]) -> list[tuple[Row, Fields]]:
        """The first rows that fit into a transaction, with their operations."""
        page: list[tuple[Row, Fields]] = []
        pages = pages_of(rows, lambda row: len(row.start), _PAGE_ROWS, _PAGE_BYTES)
        for row in next(pages, []):
            try:
                page.append((row, self._operation(row)))
            except Exception as error:  # noqa: BLE001 - each store has its own errors
                self._refuse(row, error)
                break  # the next rows may be in the same lane, and must not overtake this row
        return page

    def _before_conflict(self, page: list[tuple[Row, Fields]]) -> list[tuple[Row, Fields]]:
        """End a page at the first row that does not repeat the job of its key, and refuse it."""
        client = self._app._parts.sync.client
        starts = [start_in(row.start) for row, _ in page]
        keys = [(operation["theme"], operation.get("key", "")) for _, operation in page]
        compared = {key: None for key, start in zip(keys, starts, strict=True) if start.compares}
        views = dict(zip(compared, run(read_all([(client, key) for key in compared])), strict=True))

        new_checksums: dict[tuple[int, str], str] = {}
        for position, (row, operation) in enumerate(page):
            key = keys[position]
            checksum = operation.get("checksum", "")
            if not starts[position].compares:
                new_checksums.setdefault(key, checksum)
            elif (view := views[key]) is not None:
                try:
                    call, _ = self._input_of(row, starts[position])
                    run(check_repeat(client, view, row.function, call, self._app._parts.secrets))
                except KeyConflict as error:
                    self._refuse(row, error)
                    return page[:position]
            elif key not in new_checksums:
                new_checksums[key] = checksum
                operation["on_conflict"] = "reject"  # another producer may take the key first
            elif new_checksums[key] != checksum:
                return page[:position]  # it is compared once the earlier row has its job
        return page

    def _definition_of(self, row: Row) -> JobDefinition:
        (definition,) = (
            candidate for candidate in self._app._parts.work if candidate.name == row.function
        )
        return definition

    def _operation(self, row: Row) -> Fields:
        definition = self._definition_of(row)
        start = start_in(row.start)
        chunk = bytes(start.call)
        call, seal = self._input_of(row, start)
        if len(chunk) > LARGE_BYTES and isinstance(call, Call):
            if is_sealed(call.args):
                call = opened_call(self._app._parts.secrets, call)  # raises what is wrong
            chunk = run(self._app._parts.sync.large_of(definition.name).chunk_of(call, seal))

        return build.new(
            definition.theme,
            chunk,
            key=start.key,
            priority=start.priority,
            after=0 if start.due_ms is None else max(start.due_ms - definition.now_ms, 0) / 1000,
            on_conflict="reject" if start.key is None else "return_existing",
            trace=start.trace,
            group=start.group,
            checksum=input_checksum(start.key, call, seal),
            parent=start.parent,
        )

    def _input_of(self, row: Row, start: Start) -> tuple[Call | bytes, Seal | None]:
        """The payload or call of a row. A call stays sealed if this program cannot open it."""
        if not isinstance(self._definition_of(row), Definition):
            return bytes(start.call), None
        call = msgspec.json.decode(start.call, type=Call)
        if is_sealed(call.args):
            secrets = self._app._parts.secrets
            with suppress(SealBroken, SecretMissing):
                seal = Seal(secrets.of(call.function, str(call.args)), call.function)
                return opened_call(secrets, call), seal
        return call, None

    def _send(
        self,
        client: Client,
        receipt: SessionView,
        foreign_entries: list[str],
        page: list[tuple[Row, Fields]],
        deadline_s: float,
    ) -> int:
        """Start the runs, all or none. Returns how many rows to try next."""
        if now_s() >= deadline_s:
            return max(len(page) // 2, 1)  # a slow database marks fewer rows in time

        uids = [row.uid for row, _ in page]
        entries = msgspec.json.encode([*foreign_entries, self._place, *uids])
        update_receipt = build.change("replace", receipt.id, entries, receipt.revision)
        fields = {
            "op": "txn",
            "operations": [update_receipt, *(operation for _, operation in page)],
        }

        try:
            request = Request(fields, deadline_s, is_unsafe_to_retry=True, waits_for_room=False)
            run(client._bridge.ask(request))
        except TxnAborted as error:
            cause = error.cause or error
            position = error.position
            # Operation 0 updates the receipt, and the rows follow. If the refused row is not the
            # first row, try again with only the rows before it.
            if position:
                if position > 1:
                    return position - 1
                if not _is_final_conflict(cause):  # the next round compares the key's new job
                    self._refuse(page[0][0], cause)
            elif not isinstance(cause, RevisionMismatch):
                # A revision mismatch is harmless: it only means that another relay was faster.
                raise cause from None
        except (BadRequest, Forbidden, LimitExceeded) as error:
            # These errors do not name the operation, so halve the page until one row is left.
            if len(page) > 1:
                return len(page) // 2
            self._refuse(page[0][0], error)
        else:
            self._table.delete(sorted(uids))  # all relays lock rows in the same order
            self._just_deleted = {*uids}
            self._end_pauses()
        return _PAGE_ROWS

    def _refuse(self, row: Row, error: Exception) -> None:
        """Put a row aside, so that it does not block the others."""
        why = text_of(error)
        is_general = _affects_all_rows(error)
        is_final = _is_final_conflict(error)
        waits_for_key = isinstance(error, KeyConflict) and not is_final

        pause_ms = _KEY_PAUSE_MS if waits_for_key else _ROW_PAUSE_MS
        retry_ms = max(wall_ms(), self._due_ms) + pause_ms  # the clock can go back
        pause: dict[str, object] = {"retry_ms": None if is_general else retry_ms}
        if is_final:  # in a lane of its own, it does not hold back its group
            pause = {"retry_ms": _NEVER_MS, "lane": row.uid}
        in_ascii = why.encode("ascii", "backslashreplace").decode()  # fits any character set
        self._table.update(
            [row.uid], row.error, error=error_of(in_ascii, mark_in(row.error)), **pause
        )

        if is_general:
            self._paused[row.function] = now_s() + _FUNCTION_PAUSE_S
        else:
            self._end_old_pauses()  # this row is out of the way, so the drain still advances
        if waits_for_key:
            return

        self.complain(
            row.function,
            f"a run of {row.function} cannot start: {why}. It stays in {TABLE} with the uid "
            f"{row.uid}, " + ("until you delete it" if is_final else "and is tried again"),
            code="outbox_row_rejected",
        )


def _cluster_of(client: Client) -> str:
    """The id of the cluster that the client has last connected to."""
    return client._bridge.core.cluster or UNKNOWN


def _foreign_entries(entries: list[str], own_place: str) -> list[str]:
    """The receipt's entries of other places, which this relay must keep.

    A receipt is a flat list, in which each place precedes its uids.
    """
    places: list[str] = []  # the place of each entry. Format 1 lists uids without a place
    for entry in entries:
        places.append(places[-1] if places and not entry.startswith("@") else entry)
    others = [place for place in dict.fromkeys(places) if place != own_place][-_OTHER_PLACES:]
    return [entry for entry, place in zip(entries, places, strict=True) if place in others]


def text_of(error: Exception) -> str:
    """An error in one line."""
    lines = str(error).replace("\0", " ").splitlines()
    return f"{type(error).__name__}: {lines[0][:500]}" if lines else type(error).__name__


def _is_final_conflict(error: Exception) -> bool:
    """Only a cancelled job is waited for. After any other, the key's work would be done twice."""
    return isinstance(error, KeyConflict) and error.phase != "cancelled"


def _affects_all_rows(error: Exception) -> bool:
    """Whether the function's other rows would be refused too."""
    if not isinstance(error, RequestError) or isinstance(error, KeyConflict):
        return False
    return error.retryable or not isinstance(error, BadRequest | LimitExceeded)
