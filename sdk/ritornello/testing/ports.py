"""Free ports for servers that tests start later, or restart on the same port."""

import atexit
import socket
from collections import deque
from random import Random

# Below the ephemeral ports, so that no outgoing connection takes the port during a restart.
_PORTS = range(20_000, 32_000)
_CLAIMS_MAX = 32
_random = Random()  # noqa: S311 - tests may seed the global generator
# The UDP ports with the same numbers. They tell parallel tests that a port is taken, also while
# its server is not running.
_claims: deque[socket.socket] = deque()


def free_ports(count: int) -> list[int]:
    """Find ports of 127.0.0.1 that are not in use, and that no process has found recently."""
    ports: list[int] = []
    for port in _random.sample(_PORTS, len(_PORTS)):
        if len(ports) == count:
            break
        if _claim(port):
            ports.append(port)
    _release(keep=max(count, _CLAIMS_MAX))
    return ports


def _claim(port: int) -> bool:
    claim = socket.socket(type=socket.SOCK_DGRAM)
    try:
        claim.bind(("127.0.0.1", port))
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
    except OSError:
        claim.close()
        return False
    _claims.append(claim)
    return True


@atexit.register
def _release(keep: int = 0) -> None:
    while len(_claims) > keep:
        _claims.popleft().close()
