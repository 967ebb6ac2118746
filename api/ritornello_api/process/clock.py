"""The time of this machine, which can differ from the cluster's time."""

import time


def wall_ms() -> int:
    return time.time_ns() // 1_000_000
