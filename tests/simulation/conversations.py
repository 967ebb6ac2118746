"""The invariant for messages, checked against what senders and holders were told.

Each acknowledged message is received, pending or parked, unless somebody removes or erases its
session. The clients go on until no message is pending. Then each must be covered by exactly one
verdict, or be parked.
"""

from dataclasses import dataclass, field

from ritornello.common.names import theme_number
from ritornello_state import Applied, StateMachine
from ritornello_state.events import EventKind
from ritornello_state.levels import LEVEL_15
from ritornello_state.parked_messages import UNRECEIVED, ParkedMessage
from tests.simulation.checks import ViolationError

CHATS = 3  # the theme of plain sessions
FUNCTION = "listen"
RUNS = theme_number(FUNCTION)
KEYS = (b"anna", b"bob", b"carla")

Turn = tuple[int, int]  # session id and epoch; later turns of a key are greater


@dataclass(slots=True)
class Fate:
    """What has become of one message."""

    target: tuple[int, bytes]
    has_start: bool
    session_id: int = 0  # the last session that is known to have had it
    has_begun_session: bool = False
    is_parked: bool = False
    turns: list[Turn] = field(default_factory=list)  # in which a holder has received it


@dataclass(slots=True)
class Account:
    """How one session or run has ended."""

    target: tuple[int, bytes]
    level: int = 0  # at its start
    end_level: int = 0
    may_be_discarded: bool = False  # somebody has tried to remove or erase it
    # Only for runs:
    last_epoch: int = 0
    has_returned: bool = False


class Conversations:
    """All messages to the sessions of one theme, and to the runs of one function."""

    def __init__(self) -> None:
        self.fates: list[Fate] = []  # the data of a message is its position here
        self.accounts: dict[int, Account] = {}  # by session id
        self.completed: set[Turn] = set()  # their verdicts have covered their messages
        self.calls = 0  # number of senders and holders that are not done
        self.is_closing = False  # whether no new messages may be sent
        self._has_messages = False
        self._index = 0

    @property
    def is_over(self) -> bool:
        """Whether all calls have ended, and no session has a message left."""
        return self.is_closing and not self.calls and not self._has_messages

    def applied(self, machine: StateMachine, applied: Applied) -> None:
        """Follow a batch, when the first node has applied it."""
        if applied.index <= self._index:
            return
        self._index = applied.index

        for kind, session_id, theme, key, _ in applied.raw_events:
            if theme in {CHATS, RUNS} and key is not None:
                self.accounts.setdefault(session_id, Account((theme, key), machine.level))
                self._on_event(machine, kind, session_id)
            elif theme == UNRECEIVED and kind is EventKind.CREATED:
                self._on_parked(machine.parked_message(session_id))
        for discarded in applied.discarded:
            self._on_parked(discarded.message)  # it may have been evicted in the same batch
        self._has_messages = not self.accounts.keys().isdisjoint(machine.with_messages())

    def _on_event(self, machine: StateMachine, kind: EventKind, session_id: int) -> None:
        account = self.accounts[session_id]
        theme, _ = account.target
        if kind is EventKind.MESSAGE:
            for message in machine.messages(session_id):
                fate = self.fates[int(message.data)]
                fate.session_id = session_id
                fate.has_begun_session |= message.number == 0
        elif kind in {EventKind.DONE, EventKind.REMOVED} and not account.end_level:
            account.end_level = machine.level
            if kind is EventKind.DONE and theme == RUNS:
                account.has_returned = True
                self.completed.add((session_id, account.last_epoch))

    def _on_parked(self, message: ParkedMessage | None) -> None:
        if message is not None and message.theme_id in {CHATS, RUNS}:
            fate = self.fates[int(message.data)]
            fate.session_id = message.session_id
            fate.is_parked = True

    def received(self, message: int, turn: Turn) -> None:
        """Record that a holder has received a message."""
        fate = self.fates[message]
        fate.turns.append(turn)
        self._check_repeats(fate)

    def parked(self) -> list[Fate]:
        return [fate for fate in self.fates if fate.is_parked]

    def check(self) -> None:
        """Account for each message, once the conversations are over."""
        for fate in self.fates:
            if fate.turns:
                self._check_repeats(fate)  # the response to a verdict can come after the next turn
            if fate.session_id:
                self._check_fate(fate, self.accounts[fate.session_id])

    def _check_fate(self, fate: Fate, account: Account) -> None:
        is_covered = not self.completed.isdisjoint(fate.turns)
        if is_covered and fate.is_parked:
            raise ViolationError(f"a message is parked, although it was received: {fate}")
        if is_covered or account.may_be_discarded:
            return

        # Only its journal says what a run has received, unless it has returned.
        is_unknown = fate.target[0] == RUNS and not account.has_returned
        is_tolerated = 0 < account.end_level < LEVEL_15
        if not (fate.is_parked or is_tolerated or (is_unknown and fate.turns)):
            raise ViolationError(f"a message is lost: {fate}, {account}")

        has_kept_start = fate.has_start and account.level >= LEVEL_15
        if fate.is_parked and has_kept_start and not (fate.has_begun_session or is_unknown):
            raise ViolationError(f"a message with a start has begun no session: {fate}")

    def _check_repeats(self, fate: Fate) -> None:
        *earlier, last = sorted(fate.turns)
        # A holder of a plain session receives a message again if it gave no verdict.
        has_moved = fate.target[0] == RUNS and any(turn[0] != last[0] for turn in earlier)
        if has_moved or last in earlier or self.completed.intersection(earlier):
            raise ViolationError(f"a message has come again after it was handled: {fate}")
