"""Sends the leader's entries to the followers, and tracks which entries each follower has.

This module replaces the library's replication, which moves its position back with each
acknowledgement, splits large entries and cannot join them again, and copies the rest of the log for
each message. The states are the same as in etcd's raft. The leader *probes* a follower until it
knows where the logs agree. Then it *pipelines* entries: it sends the next entries without waiting
for an answer, within a window. If the next entry is no longer in the log, the follower needs a
*snapshot*.

A commit needs only a majority. A follower that answers after the majority, and has no clients, is
*spare*: its entries wait for `SPARE_PERIOD_S`, and bring the commit index with them. So it needs
one message and one fsync for many batches, and the leader serves the majority first. If a faster
follower fails, the spare one answers first at the end of the period, and takes its place. The
switch delays one commit.

A follower of the majority needs each entry at once. But if it has no clients, nobody waits until it
has applied them. So its commit index waits for the end of the period too. It then applies many
small batches in a row, which takes less time than applying each between two fsyncs.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Final

from ritornello_cluster.consensus.host import Host, Network
from ritornello_cluster.consensus.log import Log, LogEntry
from ritornello_cluster.consensus.messages import AppendEntries, encode

# A new commit index waits this long for the next entry, so that both go in one message. A caller
# that sends one write after the other needs less time than this between two writes.
COMMIT_DELAY_S: Final = 0.002
SPARE_PERIOD_S: Final = 0.02
# A leader whose disk is faster than this keeps its spare followers. A busy leader often loses the
# race with both followers by a moment, which would be no reason to give them more work.
SLOW_WRITE_S: Final = 0.005
# After this many periods, spare followers get one entry without delay, and so race the other
# followers. Otherwise a fast follower that was late once could never overtake a slow follower.
RACE_PERIODS: Final = 10
# A follower counts as having callers for this long after it has forwarded a batch.
CALLERS_S: Final = 1.0
# The commit of a larger entry does not wait. A follower that applied a whole period of such
# entries in a row would delay its acknowledgements.
SMALL_ENTRY_BYTES: Final = 1024


class Progress:
    """What the leader knows of one follower's log."""

    def __init__(self) -> None:
        self.is_connected = False
        self.has_clients = False  # what the follower has last reported
        self.begin(1)

    def begin(self, next_index: int) -> None:
        """Reset everything, for a new term or another disk. The first probe is at `next_index`."""
        self.match_index = 0  # the follower's disk has our log up to here; 0: unknown
        self.awaited_index = 0  # the last entry whose result the follower's callers wait for
        self.forwarded_s = float("-inf")  # when that entry was appended
        self.next_index = next_index  # invariant: > match_index
        self.sent_s = float("-inf")
        self.restart()

    def restart(self) -> None:
        """Probe again from `match_index`, because messages may be lost."""
        if self.match_index:
            self.next_index = self.match_index + 1
        self.is_probing = True
        self.may_wait = False  # whether the follower has neither clients nor callers
        self.is_spare = False
        self.needs_snapshot = False
        self.probed_index = 0  # `previous_index` of the last message with entries
        self.got_small_entry = False  # whether that message had only one small entry
        self.commit_told = 0  # the last commit index that was sent to the follower
        self.in_flight: deque[tuple[int, int]] = deque()  # last index and size of each message
        self.in_flight_bytes = 0


class Replication:
    """Copies the leader's log to the followers."""

    def __init__(
        self,
        log: Log,
        peers: Iterable[str],
        host: Host,
        network: Network,
        *,
        message_bytes: int,
        window_bytes: int,
        on_behind: Callable[[str], None],
    ) -> None:
        """`on_behind` is called for a follower that needs a snapshot."""
        self._log = log
        self._host = host
        self._network = network
        self._message_bytes = message_bytes
        self._window_bytes = window_bytes
        self._on_behind = on_behind

        self.progress = {peer: Progress() for peer in peers}
        self._term = 0
        self._commit_index = 0
        self._is_leading = False

        self._commit_is_due = False  # whether `_on_commit_due` is scheduled
        self._spares_wait = False  # whether `_end_period` is scheduled
        self._periods = 0  # number of periods since spare followers last got an entry at once

        # The last message of `_encode`, and its key.
        self._last_encoded: tuple[tuple[int, int, int, int], bytes] = ((0, 0, 0, 0), b"")

    def progress_of(self, peer: str) -> Progress:
        """Return the progress of a peer. Creates it if the peer is new."""
        if peer not in self.progress:
            progress = Progress()
            self.progress[peer] = progress
            self._begin(progress)
        return self.progress[peer]

    def forget(self, *, keep: Collection[str]) -> None:
        """Drop the progress of disconnected peers that are not listed in `keep`."""
        for peer, progress in list(self.progress.items()):
            if not progress.is_connected and peer not in keep:
                del self.progress[peer]

    def lead(self, term: int, commit_index: int) -> None:
        """Start to replicate, as the leader of a new term."""
        self._is_leading = True
        self._term = term
        self._commit_index = commit_index
        for progress in self.progress.values():
            self._begin(progress)  # the first probe contains the new leader's first entry

    def end(self) -> None:
        self._is_leading = False

    def on_connected(self, peer: str, *, is_new: bool) -> None:
        """Start sending. `is_new`: the peer has restarted, so its log is unknown."""
        progress = self.progress_of(peer)
        progress.is_connected = True
        if is_new:
            self._begin(progress)
        else:
            progress.restart()
        if self._is_leading:
            self._pump(peer, progress)

    def on_disconnected(self, peer: str) -> None:
        progress = self.progress_of(peer)
        progress.is_connected = False
        progress.restart()

    def on_forwarded(self, peer: str, index: int) -> None:
        """Record that a follower's callers wait for the result of the entry at `index`."""
        progress = self.progress[peer]
        progress.awaited_index = index
        progress.forwarded_s = self._host.time()
        progress.may_wait = False
        progress.is_spare = False

    def on_reported(self, peer: str, *, has_clients: bool) -> None:
        """Record whether a peer has clients that may wait for changes."""
        progress = self.progress_of(peer)
        progress.has_clients = has_clients
        if has_clients:
            progress.may_wait = False
            progress.is_spare = False

    def on_acknowledged(
        self, peer: str, match_index: int, voters: Collection[str], own_write_s: float
    ) -> None:
        """Record that a follower's disk has our log up to `match_index`.

        `voters` are the voters other than the leader. `own_write_s` is the leader's disk latency.
        """
        progress = self.progress[peer]
        if match_index > progress.match_index:
            # The follower is spare if a majority had these entries before it, and no client or
            # caller waits at the follower.
            counts_own_copy = self._log.durable_index >= match_index or own_write_s < SLOW_WRITE_S
            copies = 1 if counts_own_copy else 0
            for voter in voters:
                if self.progress[voter].match_index >= match_index:
                    copies += 1
            is_late = 2 * copies > 1 + len(voters)
            has_callers = self._host.time() < progress.forwarded_s + CALLERS_S
            progress.may_wait = not (progress.has_clients or has_callers)
            progress.is_spare = is_late and progress.may_wait
            progress.match_index = match_index

        if progress.next_index <= progress.match_index:
            progress.next_index = progress.match_index + 1
        if progress.needs_snapshot and progress.match_index >= self._log.base_index:
            progress.needs_snapshot = False

        # The logs agree, so begin to pipeline. The acknowledged messages leave the window.
        progress.is_probing = False
        in_flight = progress.in_flight
        while in_flight and in_flight[0][0] <= match_index:
            progress.in_flight_bytes -= in_flight.popleft()[1]

    def on_conflict(self, peer: str, previous_index: int, next_index: int) -> None:
        """Move back: a follower lacks the entry at `previous_index`."""
        progress = self.progress[peer]
        if progress.needs_snapshot or previous_index <= progress.match_index:
            return
        probed_indexes = (progress.next_index - 1, progress.probed_index)
        if progress.is_probing and previous_index not in probed_indexes:
            return  # this answers a message from before the last `restart`

        base_index = self._log.base_index
        # An answer to an earlier message proves nothing, because a later message may have delivered
        # the missing entries.
        is_latest = previous_index == progress.probed_index or not progress.in_flight
        lacks_base = previous_index <= base_index and is_latest
        progress.restart()
        progress.next_index = max(progress.match_index + 1, min(next_index, previous_index))
        if not lacks_base:
            # `next_index` is the follower's commit index + 1, but it may have more entries. So
            # probe at the base first. Only a conflict there proves that the follower needs a
            # snapshot.
            progress.next_index = max(progress.next_index, base_index + 1)

        self._pump(peer, progress)
        self._heartbeat(peer, progress)

    def pump(self, commit_index: int) -> None:
        """Send new entries to connected followers, within their windows. Spares may wait."""
        if not self._is_leading:
            return

        self._commit_index = commit_index
        last_index = self._log.last_index
        is_race = self._periods >= RACE_PERIODS
        for peer, progress in self.progress.items():
            if progress.next_index > last_index or not progress.is_connected:
                continue
            if not progress.is_spare:
                self._pump(peer, progress)
            elif is_race:
                self._periods = 0
                self._pump(peer, progress)
            elif not self._spares_wait:
                self._spares_wait = True
                self._host.call_later(SPARE_PERIOD_S, self._end_period)

    def _end_period(self) -> None:
        """Send the entries and the commit index that followers have waited for."""
        self._spares_wait = False
        if not self._is_leading:
            return
        self._periods += 1
        for peer, progress in self.progress.items():
            if progress.is_connected:
                self._pump(peer, progress)
                if progress.got_small_entry and progress.commit_told < self._commit_index:
                    self._heartbeat(peer, progress)
        self.pump(self._commit_index)  # begins the next period, if a window was too small

    @property
    def has_unsent(self) -> bool:
        """Whether there are entries to send to a connected follower now."""
        last_index = self._log.last_index
        for progress in self.progress.values():
            waits = progress.is_spare and self._spares_wait
            if progress.next_index <= last_index and progress.is_connected and not waits:
                return True
        return False

    def heartbeat(self, commit_index: int, quiet_s: float) -> None:
        """Send a heartbeat to each follower that got no message in the last `quiet_s`."""
        self._commit_index = commit_index
        before_s = self._host.time() - quiet_s
        for peer, progress in self.progress.items():
            if progress.is_connected and progress.sent_s <= before_s:
                self._heartbeat(peer, progress)

    def send_awaited_commit(self) -> None:
        """Tell followers that their batches are committed, before the leader applies these."""
        for peer, progress in self.progress.items():
            is_awaited = progress.commit_told < progress.awaited_index <= self._commit_index
            if is_awaited and progress.is_connected:
                self._heartbeat(peer, progress)

    def send_commit_index(self, urgent_index: int) -> None:
        """Tell the followers what is committed: with the next entry, or after `COMMIT_DELAY_S`.

        A follower is told at once if it does not know yet that the entry at `urgent_index` is
        committed, or an entry whose result its callers wait for. A follower without clients and
        callers may wait for the end of the period instead.
        """
        if not self._is_leading:
            return

        for peer, progress in self.progress.items():
            told_index = progress.commit_told
            if told_index >= self._commit_index or not progress.is_connected:
                continue
            if progress.is_spare and progress.next_index <= self._log.last_index:
                # The commit index will go with the entries that wait for this spare follower.
                continue
            if self._commit_may_wait(progress):
                continue

            if told_index < max(urgent_index, progress.awaited_index):
                self._heartbeat(peer, progress)
            elif not self._commit_is_due:
                self._commit_is_due = True
                self._host.call_later(COMMIT_DELAY_S, self._on_commit_due, self._commit_index)

    def _commit_may_wait(self, progress: Progress) -> bool:
        """Whether it is enough if `_end_period` tells this follower the commit index."""
        may_wait = progress.may_wait and progress.got_small_entry
        return may_wait and self._spares_wait and not progress.is_spare

    def _on_commit_due(self, index: int) -> None:
        self._commit_is_due = False
        self.send_commit_index(index)

    def _begin(self, progress: Progress) -> None:
        """Reset a follower's progress. The first probe contains the log's last entry, if any."""
        progress.begin(max(self._log.last_index, self._log.base_index + 1))

    def _pump(self, peer: str, progress: Progress) -> None:
        """Send a follower the entries that it lacks, as far as its window allows."""
        log = self._log
        last_index = log.last_index
        while progress.next_index <= last_index and not progress.needs_snapshot:
            if progress.next_index <= log.base_index:
                progress.needs_snapshot = True
                self._on_behind(peer)
                return
            # A probe is a single message. While pipelining, the window is the limit.
            if progress.in_flight and (
                progress.is_probing or progress.in_flight_bytes >= self._window_bytes
            ):
                return

            entries = log.run_from(progress.next_index, self._message_bytes)
            is_small = len(entries) == 1 and len(entries[0][0]) <= SMALL_ENTRY_BYTES
            if not (is_small and self._commit_may_wait(progress)):
                progress.commit_told = self._commit_index
            progress.got_small_entry = is_small
            payload = self._encode(progress.next_index - 1, entries, progress.commit_told)
            progress.probed_index = progress.next_index - 1
            progress.next_index = entries[-1][1] + 1
            progress.in_flight.append((entries[-1][1], len(payload)))
            progress.in_flight_bytes += len(payload)
            self._send(peer, progress, payload)

    def _heartbeat(self, peer: str, progress: Progress) -> None:
        """Send the commit index without entries. The follower also checks if the logs match."""
        log = self._log
        previous_index = max(progress.next_index - 1, log.base_index)
        progress.commit_told = self._commit_index
        self._send(peer, progress, self._encode(previous_index, [], self._commit_index))

    def _encode(self, previous_index: int, entries: list[LogEntry], commit_index: int) -> bytes:
        """Encode entries, and cache the result, because followers often get the same message."""
        last_index = entries[-1][1] if entries else previous_index
        key = (self._term, previous_index, last_index, commit_index)
        if self._last_encoded[0] != key:
            previous_term = self._log.term_at(previous_index)
            if previous_term is None:
                raise ValueError(f"the entry at {previous_index} is not in the log")
            content = tuple([(entry[2], entry[0]) for entry in entries])
            message = AppendEntries(
                self._term, previous_index, previous_term, commit_index, content
            )
            self._last_encoded = (key, encode(message))
        return self._last_encoded[1]

    def _send(self, peer: str, progress: Progress, payload: bytes) -> None:
        progress.sent_s = self._host.time()
        self._network.send(peer, payload)
