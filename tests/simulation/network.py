"""A virtual network. Its connections deliver messages late, stall, and break.

It gives the guarantees of `ritornello_cluster.network`: messages arrive in order, replaced
connections deliver nothing, and each `on_connected` is followed by one `on_disconnected`. A hostile
network also repeats and reorders messages, to show that the safety of consensus does not depend on
the transport.

Two nodes connect if either can dial the other.
"""

from dataclasses import dataclass
from itertools import permutations
from typing import Protocol

from ritornello_cluster.node_info import NodeInfo
from tests.simulation.world import World

SILENCE_S = 3.0


class End(Protocol):
    """One node as the network sees it."""

    name: str
    is_up: bool
    is_refusing: bool
    incarnation: int

    def introduce(self) -> NodeInfo: ...
    def on_connected(self, peer: str) -> None: ...
    def on_disconnected(self, peer: str) -> None: ...
    def on_ended(self, peer: str) -> None: ...
    def on_payload(self, peer: str, payload: bytes) -> None: ...


@dataclass(frozen=True, slots=True)
class Conditions:
    """Delays and faults of the network, in seconds and probabilities."""

    delay_min_s: float = 0.0002
    delay_max_s: float = 0.002
    slow_part: float = 0.01  # share of messages that take ten times as long
    hostile_part: float = 0.0  # share of messages that are repeated or delayed


class Connection:
    """A connection between two nodes, until it breaks."""

    def __init__(self, network: VirtualNetwork, first: End, second: End) -> None:
        self._network = network
        self.ends = {first.name: first, second.name: second}
        self.is_open = True
        self._told: set[str] = set()  # nodes that know of the connection
        self._next_s = {first.name: 0.0, second.name: 0.0}  # time of the last delivery, by receiver
        self._held: dict[str, list[bytes]] = {first.name: [], second.name: []}
        self._held_since_s: dict[str, float | None] = {first.name: None, second.name: None}

    def send(self, sender: str, payload: bytes) -> None:
        receiver = next(name for name in self.ends if name != sender)
        if self._network.is_cut(sender, receiver):
            self.hold(receiver, payload)
        else:
            self._pass_on(sender, receiver, payload)

    def hold(self, receiver: str, payload: bytes) -> None:
        """Keep a message until it can be delivered, as TCP does, or until the receiver gives up."""
        if self._held_since_s[receiver] is None:
            self._held_since_s[receiver] = self._network.world.now_s
            self._network.world.at(SILENCE_S, self._give_up, receiver)
        self._held[receiver].append(payload)

    def healed(self, sender: str, receiver: str) -> None:
        self._held_since_s[receiver] = None
        held, self._held[receiver] = self._held[receiver], []
        for payload in held:
            self._pass_on(sender, receiver, payload)

    def _give_up(self, receiver: str) -> None:
        since_s = self._held_since_s[receiver]
        if since_s is not None and self._network.world.now_s - since_s >= SILENCE_S - 0.01:
            self._network.break_connection(self)

    def _pass_on(self, sender: str, receiver: str, payload: bytes) -> None:
        network, world = self._network, self._network.world
        when_s = world.now_s + network.delay_s()
        if network.is_hostile():
            world.at(
                network.delay_s() * world.random.choice((1, 10, 100, 1000)),
                self._deliver,
                sender,
                receiver,
                payload,
            )
            if world.random.random() < 0.5:
                return  # only the delayed copy arrives
        when_s = self._next_s[receiver] = max(when_s, self._next_s[receiver] + 1e-7)
        world.at(when_s - world.now_s, self._deliver, sender, receiver, payload)

    def _deliver(self, sender: str, receiver: str, payload: bytes) -> None:
        end = self.ends[receiver]
        if receiver in self._told and end.is_up:
            self._network.delivered += 1
            end.on_payload(sender, payload)

    def report_connected(self) -> None:
        """Report the connection to both nodes, after reporting that the previous one broke."""
        if not self.is_open:
            return
        for name, peer in permutations(sorted(self.ends)):
            previous = self._network.current.get((name, peer))
            if previous is not None:
                previous.report_broken(name)
            if self.ends[name].is_up:
                self._network.current[name, peer] = self
                self._told.add(name)
                self.ends[name].on_connected(peer)

    def report_broken(self, name: str) -> None:
        """Report to a node that the connection broke, and deliver nothing more to the node."""
        if name in self._told:
            self._told.discard(name)
            peer = next(one for one in self.ends if one != name)
            del self._network.current[name, peer]
            if self.ends[name].is_up:
                self.ends[name].on_disconnected(peer)
                self._network.world.at(self._network.delay_s(), self._check_port, name, peer)

    def _check_port(self, name: str, peer: str) -> None:
        """Report a lost peer as ended if its port refuses connections."""
        network, end = self._network, self.ends[name]
        is_cut = network.is_cut(name, peer) or network.is_cut(peer, name)
        is_refused = self.ends[peer].is_refusing and network.can_dial(name, peer)
        if end.is_up and is_refused and not is_cut:
            end.on_ended(peer)

    def knows(self, name: str) -> bool:
        return name in self._told


class VirtualNetwork:
    """All connections, and their faults."""

    def __init__(self, world: World, conditions: Conditions) -> None:
        self.world = world
        self.conditions = conditions
        self.delivered = 0
        self._ends: dict[str, End] = {}
        self._connections: dict[frozenset[str], Connection] = {}
        # (node, peer) -> the connection that was last reported to the node
        self.current: dict[tuple[str, str], Connection] = {}
        self._cuts: set[tuple[str, str]] = set()  # (sender, receiver)
        self._wrong_addresses: set[tuple[str, str]] = set()  # (dialer, peer)
        self.gone: set[str] = set()  # nodes that never come back

    def add(self, end: End) -> None:
        for name in self._ends:
            self._dial(frozenset((name, end.name)))
        self._ends[end.name] = end

    def delay_s(self) -> float:
        conditions, random = self.conditions, self.world.random
        delay_s = random.uniform(conditions.delay_min_s, conditions.delay_max_s)
        return delay_s * 10 if random.random() < conditions.slow_part else delay_s

    def is_hostile(self) -> bool:
        part = self.conditions.hostile_part
        return part > 0 and self.world.random.random() < part

    def reaches(self, first: str, second: str) -> bool:
        """Whether two nodes are up, and can reach each other in both directions."""
        return (
            self._ends[first].is_up
            and self._ends[second].is_up
            and not self.is_cut(first, second)
            and not self.is_cut(second, first)
        )

    @property
    def is_whole(self) -> bool:
        """Whether every node is connected to every other node."""
        count = len(self._ends) - len(self.gone)
        return not self._cuts and len(self.current) == count * (count - 1)

    def incarnation(self, name: str) -> int:
        return self._ends[name].incarnation

    def node_info(self, name: str) -> NodeInfo:
        return self._ends[name].introduce()

    def is_cut(self, sender: str, receiver: str) -> bool:
        return (sender, receiver) in self._cuts

    def can_dial(self, dialer: str, peer: str) -> bool:
        return (dialer, peer) not in self._wrong_addresses

    def can_connect(self, first: str, second: str) -> bool:
        return self.can_dial(first, second) or self.can_dial(second, first)

    def make_one_sided(self, dialer: str, peer: str) -> None:
        """Let only `peer` open connections between two nodes. `heal` does not repair this.

        The dialer's calls get no answer, as with an old address. An open connection still works.
        """
        self._wrong_addresses.add((dialer, peer))
        self._wrong_addresses.discard((peer, dialer))

    def send(self, sender: str, receiver: str, payload: bytes) -> bool:
        connection = self._connections.get(frozenset((sender, receiver)))
        if connection is None or not connection.knows(sender):
            return False
        connection.send(sender, payload)
        return True

    def cut(self, sender: str, receiver: str) -> None:
        self._cuts.add((sender, receiver))

    def isolate(self, *names: str) -> None:
        """Cut some nodes off from all others, but not from each other."""
        for name in names:
            for other in self._ends:
                if other not in names:
                    self.cut(name, other)
                    self.cut(other, name)

    def heal(self, except_for: tuple[str, str] | None = None) -> None:
        """Repair all cut directions except for one, and deliver the held messages."""
        self._repair(self._cuts - {except_for})

    def join(self, first: str, second: str) -> None:
        """Repair both directions between two nodes."""
        self._repair({(first, second), (second, first)})

    def _repair(self, cuts: set[tuple[str, str]]) -> None:
        self._cuts -= cuts
        for sender, receiver in sorted(cuts):
            connection = self._connections.get(frozenset((sender, receiver)))
            if connection is not None:
                connection.healed(sender, receiver)

    def break_between(self, first: str, second: str) -> None:
        connection = self._connections.get(frozenset((first, second)))
        if connection is not None:
            self.break_connection(connection)

    def break_connection(self, connection: Connection) -> None:
        """Break a connection. Its two nodes notice this at different times, and then reconnect."""
        if not connection.is_open:
            return
        connection.is_open = False
        pair = frozenset(connection.ends)
        self._connections.pop(pair, None)
        for name in sorted(connection.ends):
            self.world.at(self.delay_s(), connection.report_broken, name)

    def down(self, name: str) -> None:
        """Reset the connections of a node whose process has ended."""
        for pair, connection in list(self._connections.items()):
            if name in pair:
                self.break_connection(connection)

    def _dial(self, pair: frozenset[str]) -> None:
        """Connect two nodes whenever they have no connection."""
        self.world.at(self.world.random.uniform(0.02, 0.2), self._dial, pair)
        if pair in self._connections:
            return
        first, second = (self._ends.get(name) for name in sorted(pair))
        if first is None or second is None or not (first.is_up and second.is_up):
            return
        if self.is_cut(first.name, second.name) or self.is_cut(second.name, first.name):
            return
        if not self.can_connect(first.name, second.name):
            return
        connection = self._connections[pair] = Connection(self, first, second)
        self.world.at(self.delay_s(), connection.report_connected)
