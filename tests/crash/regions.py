"""Two regions as network namespaces, and a link that delays each packet between them.

The link is a pair of tunnel devices, because some kernels lack `netem`. Nothing here changes the
network of the machine, and the namespaces end with their threads and processes.
"""

import ctypes
import fcntl
import os
import select
import struct
import subprocess
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_PLAIN_PACKETS = 0x1001  # IFF_TUN and IFF_NO_PI


class Region:
    """A network namespace. It belongs to one thread, whose processes inherit it."""

    def __init__(self, addresses, directory, environment):
        self._thread = ThreadPoolExecutor(1)
        self._options = {"cwd": directory, "env": environment, "text": True}
        self._processes = []
        self.tunnel = self.call(self._enter, addresses)

    @staticmethod
    def _enter(addresses):
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot make a network namespace")
        tunnel = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tunnel, _TUNSETIFF, struct.pack("16sH22x", b"wan", _PLAIN_PACKETS))
        lines = ["link set lo up", "link set wan up"]
        lines += [f"address add {one}/8 dev wan" for one in addresses]
        subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)  # noqa: S607
        return tunnel

    def call(self, function, *arguments, **options):
        return self._thread.submit(function, *arguments, **options).result()

    def start(self, command, **options):
        process = self.call(subprocess.Popen, command, **self._options, **options)
        self._processes.append(process)
        return process

    def run(self, command):
        """The output of a command, which must succeed."""
        return self.call(subprocess.check_output, command, timeout=120, **self._options)

    def kill(self):
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()

    def close(self):
        self.kill()
        os.close(self.tunnel)
        self._thread.shutdown()


@contextmanager
def link(first, second, delay_s):
    """Carry packets both ways. Packets in flight at the end are lost."""
    is_cut = threading.Event()
    other = {first.tunnel: second.tunnel, second.tunnel: first.tunnel}

    def carry():
        packets = deque()
        while not is_cut.is_set():
            for tunnel in select.select(list(other), [], [], 0.002)[0]:
                packets.append((time.monotonic() + delay_s, other[tunnel], os.read(tunnel, 2048)))
            while packets and packets[0][0] <= time.monotonic():
                os.write(*packets.popleft()[1:])

    thread = threading.Thread(target=carry)
    thread.start()
    try:
        yield
    finally:
        is_cut.set()
        thread.join()
