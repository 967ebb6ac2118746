"""Limits the request rate of each client with a token bucket, in bounded memory.

A bucket holds up to `burst` requests, and is refilled with `per_second`. For each client, a single
number is stored: the time at which its bucket will be full again ("virtual scheduling" of the
generic cell rate algorithm, ITU-T I.371). So there are no timers, and idle clients cost no time.

At most `keys_max` clients are remembered. Above that, the client that has been idle for longest is
forgotten, and starts again with a full bucket. A client can hardly exploit this, because it is only
forgotten after requests from `keys_max` other clients.
"""

import ipaddress
from collections import OrderedDict
from collections.abc import Hashable

KEYS_MAX = 10_000

# Tolerance for rounding errors. A client that waited for the returned time must not be refused.
_ROUNDING_S = 1e-6
_IPV6_HOST_BITS = 64


class Rates:
    """The buckets of all clients. Callers pass the time, from a monotonic clock."""

    def __init__(
        self, per_second: float, burst: float | None = None, keys_max: int = KEYS_MAX
    ) -> None:
        """`burst` defaults to the number of requests in one second, but at least 1."""
        burst = max(per_second, 1.0) if burst is None else burst
        if not (per_second > 0 and burst >= 1 and keys_max >= 1):
            raise ValueError(
                f"invalid rate of {per_second} with bursts of {burst} for {keys_max} clients; use "
                "a rate above 0, and 1 or more for the others"
            )
        self._burst = burst
        self._interval_s = 1 / per_second
        self._keys_max = keys_max
        self._full_at_s: OrderedDict[Hashable, float] = OrderedDict()

    def take(self, key: Hashable, now_s: float) -> float:
        """Take a request from the bucket and return 0, or return how long to wait first."""
        full_at_s = max(self._full_at_s.get(key, now_s), now_s)
        wait_s = full_at_s - now_s - (self._burst - 1) * self._interval_s
        if wait_s > _ROUNDING_S:
            self._full_at_s.move_to_end(key)
            return wait_s
        self._full_at_s[key] = full_at_s + self._interval_s
        self._full_at_s.move_to_end(key)
        if len(self._full_at_s) > self._keys_max:
            self._full_at_s.popitem(last=False)
        return 0.0

    def __len__(self) -> int:
        """The number of remembered clients."""
        return len(self._full_at_s)


def address_key(host: str) -> str:
    """The key under which a client address is counted.

    For IPv6, this is the /64 network, since a single machine can use all addresses of its network.
    An IPv4-mapped IPv6 address counts as the IPv4 address.
    """
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host  # a Unix socket, or an unknown address
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    network = int(address) >> _IPV6_HOST_BITS << _IPV6_HOST_BITS
    return f"{ipaddress.IPv6Address(network)}/{_IPV6_HOST_BITS}"
