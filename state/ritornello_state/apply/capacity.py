"""Decides whether the state may grow.

A holder often has to add data before it can end its session. If it had the same bound as producers,
a full cluster would never drain. So from level 13 on, holders have headroom above that bound, and
their transactions are judged by their net growth.

No limit rejects a verdict, but its result or its idempotency key can be larger than its session.
So from level 14 on, a theme *overflows* once a verdict has grown the state above the holders'
bound. It then gets no deliveries until the state is within that bound again, or its results are
gone. Only the sessions that are active at that moment can add to the excess. Themes that free space
are not affected.
"""

from typing import Any, Final

from ritornello_state import limits
from ritornello_state import operations as op
from ritornello_state.errors import LimitExceeded, Refused
from ritornello_state.events import EventKind, RawEvent
from ritornello_state.levels import LEVEL_15
from ritornello_state.old_levels import HEADROOM_LEVEL, OVERFLOW_LEVEL
from ritornello_state.records import Theme
from ritornello_state.tables import Tables
from ritornello_state.transitions import Phase

# The second field of these operations is an epoch, a verdict with one, or the children of a run.
_OF_HOLDERS: Final = (
    op.Handled.code,
    op.Received.code,
    op.Link.code,
    *[kind.code for kind in op.OPERATIONS if "epoch" in op.field_names(kind)],
)
_VERDICTS: Final = tuple([code for code in _OF_HOLDERS if op.OPERATION_BY_CODE[code].ends])
_NEW_AT_15: Final = (op.Received.code, op.Saving.code, op.ParkMessage.code)
_VERDICT_EVENTS: Final = (EventKind.STORED, EventKind.PARKED, EventKind.DONE, EventKind.REMOVED)
_WITHOUT_RESULT: Final = (op.Park.code, op.Remove.code, op.Store.code)
# These operations add no data, and a backlog may need them in order to drain.
_UNBLOCKING: Final = ((op.AcquireSession.code,), (op.Unpark.code,), (op.Resume.code,))


class Capacity:
    """Checks growth against `state_bytes`."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self.txn: tuple[Any, ...] = ()  # the operations of the current transaction, not validated
        # The first failure that this transaction has put off until `admits_txn`.
        self.excess: LimitExceeded | None = None
        self._excess_percent = 100  # the lowest share that it has exceeded

    def check(self, growth_bytes: int, percent: int = 100, *, has_headroom: bool = False) -> None:
        """Raise `Refused` if growth takes the state above a share of its limit."""
        tables = self._tables
        size_bytes = tables.used_bytes + growth_bytes
        bound = tables.bound_bytes(percent)
        if growth_bytes <= 0 or size_bytes <= bound:
            return

        failure = LimitExceeded("state_bytes", size_bytes, bound)
        if tables.level < HEADROOM_LEVEL:
            raise Refused(failure)
        if self.excess is not None:
            self._excess_percent = min(self._excess_percent, percent)
        elif tables.change_tracker.undo is not None and self.has_epoch(self.txn, _OF_HOLDERS):
            self.excess = failure
            self._excess_percent = percent
        elif not has_headroom or size_bytes > self._admitted_bytes(limits.HOLDERS_PERCENT):
            raise Refused(failure)

    def check_receipt(self, growth_bytes: int, operation: tuple[Any, ...]) -> None:
        """Raise `Refused` unless a full state may keep the idempotency key of this operation."""
        is_txn = tuple(map(type, operation)) == (int, tuple) and operation[0] == op.Txn.code
        operations: tuple[Any, ...] = operation[1] if is_txn else (operation,)
        # Only the number of receipts limits those of verdicts, as outside of a transaction.
        if self._tables.level < HEADROOM_LEVEL or not self.has_epoch(operations, _VERDICTS):
            has_headroom = self.has_epoch(operations, _OF_HOLDERS) or operation[:1] in _UNBLOCKING
            self.check(growth_bytes, has_headroom=has_headroom)

    def take_excess(self) -> LimitExceeded | None:
        """Return and reset `excess`, at the end of a transaction."""
        excess = self.excess
        self.excess = None
        return excess

    def admits_txn(self, before_bytes: int) -> bool:
        """Whether a transaction may commit despite its `excess`."""
        tables = self._tables
        size_bytes = tables.used_bytes - tables.handled_bytes()
        if size_bytes <= before_bytes:
            return True

        # New sessions and messages must leave a part of the headroom to their own holders.
        adds_work = self._excess_percent <= limits.FOLLOW_UPS_PERCENT
        percent = limits.HOLDERS_WORK_PERCENT if adds_work else limits.HOLDERS_PERCENT
        return size_bytes <= self._admitted_bytes(percent)

    @property
    def overflow_bytes(self) -> int:
        """The size above which a theme overflows if its verdicts add data."""
        return self._holders_bound(limits.HOLDERS_PERCENT)

    def _is_above_bound(self) -> bool:
        tables = self._tables
        return tables.level >= OVERFLOW_LEVEL and tables.used_bytes > self.overflow_bytes

    def has_too_many_receipts(self) -> bool:
        """Whether one more idempotency key would take the state further above the bound."""
        return self._tables.receipts_bytes > limits.EXEMPT_RECEIPTS_BYTES and self._is_above_bound()

    def on_verdict(self, theme: Theme, before_bytes: int) -> None:
        """Stop a theme's deliveries if its verdict has grown the state above the bound."""
        size_bytes = self._tables.used_bytes
        if size_bytes <= before_bytes or size_bytes <= self._tables.limits.state_bytes:
            return
        if not theme.overflows and self._is_above_bound():
            self._tables.set_overflows(theme, overflows=True)

    def on_verdicts(self, events: list[RawEvent], before_bytes: int) -> None:
        """Call `on_verdict` for the theme of each verdict among a transaction's events."""
        for kind, _, theme_id, _, _ in events:
            if kind in _VERDICT_EVENTS:
                self.on_verdict(self._tables.themes[theme_id], before_bytes)

    def check_delivery(self, theme: Theme, target: object) -> None:
        """Raise `Refused` if a theme overflows, unless this delivery cannot lead to a result."""
        if theme.overflows and not self._ends_without_result(target):
            raise Refused(
                LimitExceeded("state_bytes", self._tables.used_bytes, self.overflow_bytes)
            )

    def _ends_without_result(self, target: object) -> bool:
        """Whether a transaction parks, removes or stores a session each time that it takes it."""
        if self._tables.change_tracker.undo is None:
            return False
        takes = 0
        verdicts = 0
        for operation in self.txn:
            if type(operation) is not tuple or operation[1:2] != (target,):
                continue
            if operation[0] == op.AcquireSession.code:
                takes += 1
            if self.has_epoch((operation,), _WITHOUT_RESULT):
                verdicts += 1
        return takes <= verdicts

    def end_overflows(self) -> None:
        """Resume the themes that need not wait any longer. Call this after each batch."""
        tables = self._tables
        if not tables.overflowing:
            return

        is_above_bound = self._is_above_bound()
        for theme in list(tables.overflowing):
            # Without results that could expire, only deliveries can shrink the theme.
            can_shrink = theme.counts[Phase.DONE] > 0 or self.has_too_many_receipts()
            if not is_above_bound or not can_shrink:
                tables.set_overflows(theme, overflows=False)

    def _admitted_bytes(self, percent: int) -> int:
        """The holders' bound, or more if a theme has overflowed it. Other themes must drain."""
        if self._tables.overflowing:
            percent += limits.OVERFLOW_PERCENT
        return self._holders_bound(percent)

    def _holders_bound(self, percent: int) -> int:
        """A share of `state_bytes`, plus growth for each open session, plus unlimited data.

        Without the last part, one failure of each session would use up the headroom for good.
        """
        tables = self._tables
        state_bytes = tables.limits.state_bytes
        if tables.level >= LEVEL_15:
            each_bytes, max_percent = limits.GROWTH_BYTES, limits.GROWTH_MAX_PERCENT
        else:
            each_bytes, max_percent = limits.OLD_GROWTH_BYTES, limits.OLD_GROWTH_MAX_PERCENT
        growth_bytes = min(tables.open_count * each_bytes, state_bytes * max_percent // 100)
        exempt_bytes = min(tables.receipts_bytes, limits.EXEMPT_RECEIPTS_BYTES)
        exempt_bytes += tables.histories_bytes
        return state_bytes * percent // 100 + growth_bytes + exempt_bytes

    def has_epoch(self, operations: tuple[Any, ...], codes: tuple[int, ...]) -> bool:
        """Whether an operation with one of these codes has an epoch. A wrong epoch fails later."""
        for operation in operations:
            if type(operation) is not tuple or operation[2:3] in ((), (None,)):
                continue
            # At level 14, nodes that do not know the operation must report the same failure.
            is_known = operation[0] not in _NEW_AT_15 or self._tables.level >= LEVEL_15
            if is_known and operation[0] in codes:
                return True
        return False
