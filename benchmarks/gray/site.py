"""Slow links and slow disks for three real nodes of any system, on Linux. All is on loopback.

The nodes reach each other through relay.c, with one process for each connection. Each node is
started by slow_disk.c. Both programs read their delay from a `Dial`.
"""

import os
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import combinations
from pathlib import Path
from statistics import median, quantiles
from threading import Thread
from typing import Self

from benchmarks.gray.faults import NODES, ZONES, Delays
from benchmarks.peers.peer import Site
from benchmarks.programs import SystemFailed, compile_c
from ritornello.testing.ports import free_ports
from ritornello_api.dev import HOST

_FIELD = struct.Struct("q")
_SAMPLES = 100
_TIME_FSYNCS = f"""
import os, sys, time
file = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT)
for _ in range({_SAMPLES}):
    os.pwrite(file, bytes(256), 0)
    begin_s = time.perf_counter()
    os.fdatasync(file)
    print(time.perf_counter() - begin_s)
"""


class Dial:
    """A file with the delay of a helper program, and a number that it reports. See dial.h."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.write_bytes(bytes(2 * _FIELD.size))

    def set_delay(self, delay_s: float) -> None:
        with self.path.open("r+b") as file:
            file.write(_FIELD.pack(round(max(delay_s, 0) * 1e9)))

    def read(self) -> int:
        return int(_FIELD.unpack_from(self.path.read_bytes(), _FIELD.size)[0])


class Tools:
    """The compiled helper programs, and the time that they add to a delay on this machine."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._relay = compile_c(Path(__file__).with_name("relay.c"), directory)
        self._slow_disk = compile_c(Path(__file__).with_name("slow_disk.c"), directory)
        self._overhead = Delays(0, 0)

    def set_round_trip(self, link: Dial, round_trip_s: float) -> None:
        link.set_delay((round_trip_s - self._overhead.round_trip_s) / 2)

    def set_fsync(self, disk: Dial, fsync_s: float) -> None:
        disk.set_delay(fsync_s - self._overhead.fsync_s)

    def launcher(self, disk: Dial) -> list[str]:
        return [str(self._slow_disk), str(disk.path)]

    @contextmanager
    def relaying(self, link: Dial, *ends: socket.socket) -> Iterator[None]:
        """Hand two sockets over to a relay."""
        for end in ends:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        descriptors = [end.fileno() for end in ends]
        command = [str(self._relay), str(link.path), *map(str, descriptors)]
        with subprocess.Popen(command, pass_fds=descriptors, start_new_session=True) as relay:  # noqa: S603 - ours
            for end in ends:
                end.close()
            try:
                yield
            finally:
                relay.kill()

    def calibrate(self) -> Delays:
        """Subtract wake-ups and the real fsync from all later delays. Returns what zones get."""
        self._overhead = Delays(0, 0)
        # Use fast samples, because a busy moment would otherwise shorten all later delays.
        plain = self.measure(ZONES, lambda times_s: quantiles(times_s, n=10)[0])
        self._overhead = Delays(
            plain.round_trip_s - ZONES.round_trip_s, plain.fsync_s - ZONES.fsync_s
        )
        return self.measure(ZONES)

    def measure(self, delays: Delays, pick: Callable[[list[float]], float] = median) -> Delays:
        """The times that a program sees with these delays."""
        dial = Dial(self._directory / "probe.dial")
        self.set_round_trip(dial, delays.round_trip_s)
        round_trip_s = pick(self._time_round_trips(dial))

        self.set_fsync(dial, delays.fsync_s)
        probe = [sys.executable, "-c", _TIME_FSYNCS, str(self._directory / "probe")]
        output = subprocess.check_output([*self.launcher(dial), *probe])  # noqa: S603 - ours
        return Delays(round_trip_s, pick([float(line) for line in output.split()]))

    def _time_round_trips(self, link: Dial) -> list[float]:
        times_s = []
        with ExitStack() as stack:
            server = stack.enter_context(socket.create_server((HOST, 0)))
            near, far = (
                stack.enter_context(socket.create_connection(server.getsockname(), timeout=10))
                for _ in range(2)
            )
            stack.enter_context(self.relaying(link, server.accept()[0], server.accept()[0]))
            for _ in range(_SAMPLES):
                begin_s = time.perf_counter()
                near.sendall(b"?")
                far.sendall(far.recv(1))
                if not near.recv(1):
                    raise SystemFailed("the relay has exited")
                times_s.append(time.perf_counter() - begin_s)
        return times_s


class SlowSite(Site):
    """Three zones. Use it as a context manager."""

    def __init__(self, tools: Tools, directory: Path) -> None:
        self._tools = tools
        self._disks = [Dial(directory / f"disk-{number}.dial") for number in NODES]
        self._links = {
            frozenset(pair): Dial(directory / f"link-{pair[0]}-{pair[1]}.dial")
            for pair in combinations(NODES, 2)
        }
        self._routes: dict[int, int] = {}  # the relay's port, by the node that it leads to
        self._stack = ExitStack()
        self.heal()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def heal(self) -> None:
        for disk in self._disks:
            self._tools.set_fsync(disk, ZONES.fsync_s)
        for link in self._links.values():
            self._tools.set_round_trip(link, ZONES.round_trip_s)

    def set_fsync(self, number: int, fsync_s: float) -> None:
        self._tools.set_fsync(self._disks[number], fsync_s)

    def set_round_trip(self, first: int, second: int, round_trip_s: float) -> None:
        self._tools.set_round_trip(self._links[frozenset((first, second))], round_trip_s)

    def passed_bytes(self, first: int, second: int) -> int:
        """What a link has delivered so far, in both directions."""
        return self._links[frozenset((first, second))].read()

    def launcher(self, number: int) -> list[str]:
        return self._tools.launcher(self._disks[number])

    def route_to(self, number: int, port: int) -> int:
        if number not in self._routes:
            (self._routes[number],) = free_ports(1)
            server = self._stack.enter_context(socket.create_server((HOST, self._routes[number])))
            # A thread, because the event loop blocks while it asks a starting node for its leader.
            thread = Thread(target=self._accept, args=(server, number, port))
            thread.start()
            self._stack.callback(thread.join)
            self._stack.callback(server.shutdown, socket.SHUT_RDWR)
        return self._routes[number]

    def _accept(self, server: socket.socket, number: int, port: int) -> None:
        """Start a relay for each connection to a node, until the server is shut down."""
        route = server.getsockname()[1]
        with ExitStack() as relays:
            while True:
                try:
                    near, (_, dialer_port) = server.accept()
                except OSError:
                    return
                # A node that does not listen yet, or is down, refuses the connection.
                with near, suppress(ConnectionError), socket.create_connection((HOST, port)) as far:
                    dialer = self._find_dialer(dialer_port, route)
                    if dialer is not None and dialer != number:
                        link = self._links[frozenset((dialer, number))]
                        relays.enter_context(self._tools.relaying(link, near, far))

    def _find_dialer(self, from_port: int, to_port: int) -> int | None:
        """The node that owns a connection. All nodes dial one address, so that does not tell."""
        ports = (f":{from_port:04X}", f":{to_port:04X}")
        for number, disk in enumerate(self._disks):
            process = Path(f"/proc/{disk.read()}")
            with suppress(OSError):  # the node is down
                sockets = {
                    f"socket:[{fields[9]}]"
                    for fields in map(str.split, (process / "net/tcp").read_text().splitlines())
                    if (fields[1][-5:], fields[2][-5:]) == ports
                }
                if not sockets.isdisjoint(_open_files(process)):
                    return number
        return None


def _open_files(process: Path) -> Iterator[str]:
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):  # it was just closed
            yield os.fspath(descriptor.readlink())
