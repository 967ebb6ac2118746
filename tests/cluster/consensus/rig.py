"""One consensus member, whose clock, disk and network a test controls."""

from collections.abc import Callable
from random import Random
from typing import Any

from ritornello_cluster.consensus.engine import Role
from ritornello_cluster.consensus.guards import ALL_GUARDS, Guards
from ritornello_cluster.consensus.log import Log, Recovered
from ritornello_cluster.consensus.member import ConsensusSettings, Member
from ritornello_cluster.consensus.messages import (
    AppendEntries,
    AppendEntriesAccepted,
    Message,
    VoteGranted,
    decode,
    encode,
)
from ritornello_cluster.storage.errors import StorageError
from ritornello_cluster.storage.records import Record
from tests.simulation.world import VirtualHost, World

Then = Callable[[StorageError | None], None]

# Consensus looks only at a batch's first byte.
BATCH = b"\x96 a batch "


def batch(number: int) -> bytes:
    return BATCH + str(number).encode()


class Rig:
    """Member a with its disk and its network. The test plays the other members."""

    def __init__(
        self,
        recovered: Recovered | None = None,
        *,
        guards: Guards = ALL_GUARDS,
        settings: ConsensusSettings | None = None,
        others: tuple[str, ...] = ("b", "c"),
    ) -> None:
        self.world = World(1)
        self.host = VirtualHost(self.world)
        self.sent: list[tuple[str, Message]] = []
        self.writes: list[tuple[list[Record], Then]] = []
        self.messages: list[tuple[str, Message]] = []
        self.behind: list[str] = []
        self.failure: Exception | None = None
        self.committed = 0
        self.log = Log(recovered or Recovered())
        self.member = Member(
            "a",
            others,
            self.log,
            host=self.host,
            random=Random(1),
            network=self,
            write=lambda records, then: self.writes.append((records, then)),
            observer=self,
            settings=settings or ConsensusSettings(),
            guards=guards,
        )
        self.member.start()

    # Network

    def send(self, peer: str, payload: bytes) -> bool:
        self.sent.append((peer, decode(payload)))
        return True

    def is_connected(self, _peer: str) -> bool:
        return True

    # Observer

    def need_turn(self) -> None:
        self.host.call_soon(self.turn)

    def turn(self) -> None:
        self.member.advance()
        if self.member.committed_index > self.log.base_index:
            self.committed = self.member.committed_index
        self.member.flush()

    def on_leader(self) -> None:
        pass

    def on_behind(self, peer: str) -> None:
        self.behind.append(peer)

    def on_message(self, peer: str, message: Message) -> None:
        self.messages.append((peer, message))

    def on_failure(self, error: Exception) -> None:
        self.failure = error

    # Called by tests

    def run(self, seconds: float = 0.0) -> None:
        self.world.run(seconds)

    def deliver(self, peer: str, message: Message) -> None:
        self.member.receive(peer, encode(message))
        self.run()

    def sync(self) -> None:
        """Complete all writes."""
        while self.writes:
            _, then = self.writes.pop(0)
            then(None)
            self.run()

    def take(self, kind: type[Message], peer: str | None = None) -> list[Any]:
        """Return messages of this kind sent since the last call, and drop all other messages."""
        taken = [one for to, one in self.sent if isinstance(one, kind) and peer in {None, to}]
        self.sent.clear()
        return taken

    def lead(self) -> None:
        """Win an election."""
        for peer in self.member.others:
            self.member.on_connected(peer, 1)
        self.member.elections.start_election()
        self.sync()
        self.deliver(self.member.others[0], VoteGranted(self.member.term))
        assert self.member.engine.role is Role.LEADER

    def follow(
        self,
        term: int,
        previous: tuple[int, int],
        *commands: tuple[int, bytes],
        commit: int = 0,
        leader: str = "b",
    ) -> None:
        """Receive entries (term, command) from a leader."""
        self.deliver(leader, AppendEntries(term, previous[0], previous[1], commit, commands))

    def acknowledged(self, leader: str = "b") -> int | None:
        """The highest index acknowledged to a leader since the last call."""
        return max(
            (one.match_index for one in self.take(AppendEntriesAccepted, leader)), default=None
        )

    @property
    def entries(self) -> list[tuple[int, int, bytes]]:
        """The log's entries as (index, term, command), without the base."""
        log = self.log
        return [
            (index, log.entry_at(index)[2], log.entry_at(index)[0])
            for index in range(log.base_index + 1, log.last_index + 1)
        ]
