"""The invariant for messages, checked against what senders and holders were told.

Each acknowledged message is covered by one verdict, still waits, or is reported as dropped. The
clients go on until no message waits. Then each session must have reported exactly those of its
messages that no verdict covered.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field

from ritornello.common.names import theme_number
from ritornello.runs.records import call_of
from ritornello.runs.timeline import Timeline
from ritornello_state import Applied, StateMachine
from ritornello_state.apply.inboxes import RemovedRun
from ritornello_state.events import EventKind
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
    sent_s: float
    session_id: int = 0  # the last session that is known to have had it
    may_arrive: bool = False  # whether a try to send it had no response
    turns: list[Turn] = field(default_factory=list)  # in which a holder has got it


@dataclass(slots=True)
class Account:
    """How one session or run has ended, and how many dropped messages were reported for it."""

    target: tuple[int, bytes]
    level: int = 0  # at its end
    is_over: bool = False
    may_drop_starts: bool = False  # it was cancelled or erased, or its holder got no messages
    by_cluster: int = 0
    by_response: int | None = None
    # Only for runs:
    by_worker: int = 0
    last_epoch: int = 0
    last_step_s: float | None = None  # when its last step first began, if it receives at all
    has_returned: bool = False
    is_exempt: bool = False  # its worker has sent the result before it knew the level


class Conversations:
    """All messages to the sessions of one theme, and to the runs of one function."""

    def __init__(self, from_level: int) -> None:
        self.from_level = from_level  # silent losses are tolerated below this level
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
        """Collect the reports of a batch, when the first node has applied it."""
        if applied.index <= self._index:
            return
        self._index = applied.index

        for kind, session_id, theme, key, _ in applied.raw_events:
            if theme in {CHATS, RUNS} and key is not None:
                self.accounts.setdefault(session_id, Account((theme, key)))
                self._on_event(machine, kind, session_id)
        for loss in applied.losses:
            if loss.session_id not in self.accounts:
                raise ViolationError(f"a loss is reported outside of the conversations: {loss}")
            self.accounts[loss.session_id].by_cluster += loss.dropped_messages
        for run in applied.removed_runs:
            self.accounts[run.session_id].by_cluster += _count_unreceived(run)
        self._has_messages = not self.accounts.keys().isdisjoint(machine.with_messages())

    def _on_event(self, machine: StateMachine, kind: EventKind, session_id: int) -> None:
        account = self.accounts[session_id]
        theme, _ = account.target
        if kind is EventKind.MESSAGE:
            for message in machine.messages(session_id):
                self.fates[int(message.data)].session_id = session_id
        elif kind in {EventKind.DONE, EventKind.REMOVED} and not account.is_over:
            account.is_over = True
            account.level = machine.level
            if kind is EventKind.DONE and theme == RUNS:
                account.has_returned = True
                self.completed.add((session_id, account.last_epoch))

    def received(self, message: int, turn: Turn) -> None:
        """Record that a holder has got a message."""
        fate = self.fates[message]
        fate.turns.append(turn)
        self._check_repeats(fate)

    def uncovered(self) -> list[Fate]:
        """The messages that have reached a session, and that no verdict has covered."""
        arrived = [fate for fate in self.fates if fate.session_id]
        return [fate for fate in arrived if self.completed.isdisjoint(fate.turns)]

    def check(self) -> None:
        """Account for each message, once the conversations are over."""
        for fate in self.fates:
            if fate.turns:
                self._check_repeats(fate)  # the response to a verdict can come after the next turn

        uncovered: defaultdict[int, list[Fate]] = defaultdict(list)
        for fate in self.uncovered():
            uncovered[fate.session_id].append(fate)
        # Such a message may have come and gone within one batch.
        unknown = Counter(
            fate.target for fate in self.fates if fate.may_arrive and not fate.session_id
        )

        for session_id, account in self.accounts.items():
            if account.by_response not in {None, account.by_cluster}:
                raise ViolationError(f"the response has another count of losses: {account}")
            is_checked = account.level >= self.from_level and not account.is_exempt
            if is_checked or not account.is_over:
                _check_losses(account, uncovered[session_id], unknown[account.target])
            _check_starts(account, uncovered[session_id])

    def _check_repeats(self, fate: Fate) -> None:
        *earlier, last = sorted(fate.turns)
        has_moved = any(session_id != last[0] for session_id, _ in earlier)
        if has_moved or last in earlier or self.completed.intersection(earlier):
            raise ViolationError(f"a message has come again after it was handled: {fate}")


def _check_losses(account: Account, uncovered: list[Fate], unknown_count: int) -> None:
    theme, _ = account.target
    lost = uncovered
    if theme == RUNS and not account.has_returned:
        lost = [fate for fate in uncovered if not fate.turns]  # the journal may cover the others

    # A worker's warning also counts those of the cluster's losses that the worker knows.
    if account.by_cluster + account.by_worker < len(lost):
        raise ViolationError(f"{len(lost)} messages are lost, some silently: {account}, {lost}")
    if max(account.by_cluster, account.by_worker) > len(uncovered) + unknown_count:
        raise ViolationError(f"only {len(uncovered)} messages are lost: {account}")


def _check_starts(account: Account, uncovered: list[Fate]) -> None:
    """A message with `start` that comes after the holder's last wait must not be dropped."""
    theme, _ = account.target
    for fate in uncovered:
        if theme == CHATS:
            is_late = not fate.turns and not account.may_drop_starts
        else:
            is_late = account.has_returned and fate.sent_s > (account.last_step_s or fate.sent_s)
        if fate.has_start and is_late:
            raise ViolationError(f"no holder has got a message with a start: {fate}, {account}")


def _count_unreceived(run: RemovedRun) -> int:
    """The count that a server logs for a removed run."""
    timeline = Timeline(call_of(run.chunks[0]))
    list(timeline.read(run.chunks))
    return len(set(run.numbers).difference(timeline.received))
