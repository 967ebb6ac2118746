"""Which messages came after a function's last wait? Such messages can begin the next run.

With instant workers and steps, the run would have ended with its last wait, and those messages
would have found no open run. So the answer depends on when each wait was over, and not on when a
worker noticed that. A replay gives the same answer.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from ritornello.functions.core.journal import Journal
from ritornello.functions.core.waits import For, Wait
from ritornello.models import SessionMessage
from ritornello.runs.records import CANCEL


@dataclass(slots=True)
class LastWait:
    """The latest wait that has ended without a message. The journal knows the others."""

    end_ms: int = 0
    missed: tuple[str, ...] = ()  # the names that it has waited for in vain

    def note(self, wait: Wait, end_ms: int) -> None:
        """Note the end of a wait that is no step."""
        has_message = wait.event is not None and isinstance(wait.event.message, int)
        if not has_message and end_ms >= self.end_ms:
            self.end_ms = end_ms
            self.missed = wait.names

    def note_recorded(self, wait: Wait, journal: Journal) -> None:
        """Like `note`, in a replay. A record may be later than its event, so prefer a deadline."""
        event = wait.event
        if event is None or event.cancelled is not None:
            return
        if wait.kind is For.TIMER and wait.alarm is not None:
            deadline_ms = journal.deadlines.get(wait.alarm)
        else:
            deadline_ms = event.sleep
        self.note(wait, deadline_ms or event.at)

    def first_late(self, messages: Sequence[SessionMessage], journal: Journal, now_ms: int) -> int:
        """The first number after the last wait. `messages` is sorted, and not empty."""
        cancels = (message.number for message in messages if message.name == CANCEL)
        last_used = max((*journal.taken, *cancels), default=-1)
        end_ms = min(self.end_ms, now_ms)  # a test's clock stands still during short waits

        for message in messages:
            # A wait takes any message that is there, so a missed name is late whatever clocks say.
            is_late = message.at_ms >= end_ms or message.name in self.missed
            if is_late and message.number > last_used:
                return message.number
        return messages[-1].number + 1
