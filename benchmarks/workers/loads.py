"""The loads, and the systems that run each of them."""

from typing import NamedTuple


class Load(NamedTuple):
    name: str  # for `--loads`
    title: str
    command: str  # a method of the driver, or `READ_IN_C`
    concurrency: int = 1
    peers: tuple[str, ...] = ()  # Ritornello runs every load
    at_followers: bool = False
    sleep_s: float = 0.0  # a handler's mean duration; each is within 50 % of it
    prefetch: int = 0
    batch: int = 0

    @property
    def is_basic(self) -> bool:
        """Whether handlers are empty and options are the defaults. The chart shows these loads."""
        return not (self.sleep_s or self.prefetch or self.batch)

    @property
    def default_bursts(self) -> int:
        """Fewer if workers read ahead, because their bursts take seconds."""
        return 6 if self.prefetch or self.batch else 14

    @property
    def is_latency(self) -> bool:
        return self.command == "latency"


class Library(NamedTuple):
    """A complete job queue that runs on the benchmark's Redis."""

    name: str
    module: str
    packages: tuple[str, ...]


READ_IN_C = "read_in_c"
LIBRARIES = (
    Library("Dramatiq", "dramatiq", ("dramatiq",)),
    Library("taskiq", "taskiq", ("taskiq", "taskiq_redis")),
    Library("SAQ", "saq", ("saq",)),
)

_QUEUES = ("redis", "nats")
_REDIS = ("redis",)  # nats-py has no synchronous client
_ETCD = ("etcd",)
_LIBRARIES = tuple(library.module for library in LIBRARIES)
_PREFETCH = 1024


def _with_sleep(load: Load) -> Load:
    return load._replace(name=f"{load.name}-5ms", title=f"{load.title}, 5 ms", sleep_s=0.005)


def _with_prefetch(load: Load) -> Load:
    title = f"{load.title}, prefetch {_PREFETCH}"
    return load._replace(name=f"prefetch-{load.name}", title=title, prefetch=_PREFETCH)


_ASYNC_1 = Load("async-1", "Async worker, concurrency 1", "drain", 1, _QUEUES)
_ASYNC_10 = Load("async-10", "Async worker, concurrency 10", "drain", 10, _QUEUES + _LIBRARIES)
_ASYNC_64 = Load("async-64", "Async worker, concurrency 64", "drain", 64, _QUEUES)
_SYNC_10 = Load(
    "sync-10", "Sync worker, concurrency 10", "drain_in_threads", 10, _REDIS + _LIBRARIES
)
_SLEEPING = (_with_sleep(_ASYNC_10), _with_sleep(_SYNC_10))

LOADS = (
    _ASYNC_1,
    _ASYNC_10,
    _ASYNC_64,
    Load("sync-1", "Sync worker, concurrency 1", "drain_in_threads", 1, _REDIS),
    _SYNC_10,
    Load("sync-64", "Sync worker, concurrency 64", "drain_in_threads", 64, _REDIS),
    *_SLEEPING,
    *map(_with_prefetch, (_ASYNC_1, _ASYNC_10, _ASYNC_64, _SYNC_10, *_SLEEPING)),
    # The concurrency is for a baseline without batch handlers.
    Load("batch-500", "Batch handler, 500 jobs", "drain", 64, _QUEUES, batch=500),
    Load("latency", "Delivery latency", "latency", 1, _QUEUES),
    Load("http", "Created over HTTP, until removed", "post", 10),
    Load("read", "One reader at the leader", "read", 1, _ETCD),
    Load("read-follower", "One reader at a follower", "read", 1, _ETCD, at_followers=True),
    Load("read-64", "64 readers at the leader", "read", 64, _ETCD),
    Load("read-c", "One reader at the leader, in C", READ_IN_C, 1, _ETCD),
    Load("read-c-64", "64 readers at the leader, in C", READ_IN_C, 64, _ETCD),
    # This load is the last, because its sessions stay in the cluster.
    Load("write-follower", "One writer at a follower", "write", at_followers=True),
)
