"""The loads, and the systems that run each of them."""

from typing import NamedTuple

from benchmarks.peers.redis import Redis
from benchmarks.workers.quorum import Quorum


class Load(NamedTuple):
    name: str  # for `--loads`
    title: str
    command: str  # a method of the driver, or `READ_IN_C`
    concurrency: int = 1
    peers: tuple[str, ...] = ()  # Ritornello runs every load
    uses_app: bool = False  # instead of a bare `Worker` or `Client`
    at_followers: bool = False
    sleep_s: float = 0.0  # a handler's mean duration; each is within 50 % of it
    prefetch: int = 0
    batch: int = 0
    has_result: bool = False  # our handler returns a value, instead of `Remove()`

    @property
    def is_latency(self) -> bool:
        return self.command == "latency"


class Library(NamedTuple):
    """A complete job queue that runs on the benchmark's Redis or PostgreSQL."""

    name: str
    module: str
    servers: type[Redis | Quorum]
    packages: tuple[str, ...]  # the first is the library itself


READ_IN_C = "read_in_c"
REMOVING = "app"  # as a peer: the same handler of ours, but without a result
LIBRARIES = (
    Library("Oban", "oban", Quorum, ("oban", "psycopg")),
    Library("PgQueuer", "pgqueuer", Quorum, ("pgqueuer", "asyncpg", "psycopg")),
    Library(
        "PgQueuer, reading ahead", "pgqueuer_ahead", Quorum, ("pgqueuer", "asyncpg", "psycopg")
    ),
    Library("Procrastinate", "procrastinate", Quorum, ("procrastinate", "psycopg")),
    Library("Dramatiq", "dramatiq", Redis, ("dramatiq", "redis", "hiredis")),
    Library("taskiq", "taskiq", Redis, ("taskiq", "taskiq_redis", "hiredis")),
    Library("SAQ", "saq", Redis, ("saq", "redis", "hiredis")),
)

_QUEUES = ("redis", "nats")
_REDIS = ("redis",)  # nats-py has no synchronous client
_ETCD = ("etcd",)
_ON_POSTGRES = ("oban", "pgqueuer", "procrastinate")
_READING_AHEAD = ("pgqueuer_ahead", "dramatiq", "taskiq")
_WITH_THREADS = ("dramatiq", "taskiq")
_LIBRARIES = tuple(library.module for library in LIBRARIES)
_ADVISED_PREFETCH = 20  # twice the concurrency
_LARGE_PREFETCH = 1024


def _with_sleep(load: Load) -> Load:
    return load._replace(name=f"{load.name}-5ms", title=f"{load.title}, 5 ms", sleep_s=0.005)


def _with_prefetch(load: Load, prefetch: int, peers: tuple[str, ...]) -> Load:
    name = f"{load.name}-prefetch-{prefetch}"
    title = f"{load.title}, prefetch {prefetch}"
    return load._replace(name=name, title=title, prefetch=prefetch, peers=peers)


_ASYNC_10 = Load("async-10", "Async worker, concurrency 10", "drain", 10, _QUEUES)
_SYNC_10 = Load("sync-10", "Sync worker, concurrency 10", "drain_in_threads", 10, _REDIS)
_HANDLER = Load("handler", "Async handler", "drain", 10, _LIBRARIES, uses_app=True)
_SYNC_HANDLER = Load(
    "sync-handler", "Sync handler", "drain_in_threads", 10, _WITH_THREADS, uses_app=True
)
_RESULT = _HANDLER._replace(
    name="result", title="Async handler with a result", peers=_ON_POSTGRES, has_result=True
)

LOADS = (
    Load("async-1", "Async worker, concurrency 1", "drain", 1, _QUEUES),
    _ASYNC_10,
    Load("async-64", "Async worker, concurrency 64", "drain", 64, _QUEUES),
    _SYNC_10,
    Load("sync-64", "Sync worker, concurrency 64", "drain_in_threads", 64, _REDIS),
    _with_prefetch(_ASYNC_10, _LARGE_PREFETCH, _QUEUES),
    _with_prefetch(_SYNC_10, _LARGE_PREFETCH, _REDIS),
    Load("batch-500", "Batch handler, 500 jobs", "drain", 1, _QUEUES, batch=500),
    Load("latency", "Delivery latency", "latency", 1, _QUEUES),
    Load("http", "Created over HTTP, until removed", "post", 10),
    Load("read", "One reader at the leader", "read", 1, _ETCD),
    Load("read-follower", "One reader at a follower", "read", 1, _ETCD, at_followers=True),
    Load("read-64", "64 readers at the leader", "read", 64, _ETCD),
    Load("read-c", "One reader at the leader, in C", READ_IN_C, 1, _ETCD),
    Load("read-c-64", "64 readers at the leader, in C", READ_IN_C, 64, _ETCD),
    _HANDLER,
    _with_sleep(_HANDLER),
    _with_sleep(_SYNC_HANDLER),
    _with_prefetch(_HANDLER, _ADVISED_PREFETCH, _READING_AHEAD),
    _with_prefetch(_with_sleep(_HANDLER), _ADVISED_PREFETCH, _READING_AHEAD),
    _with_prefetch(_with_sleep(_SYNC_HANDLER), _ADVISED_PREFETCH, _WITH_THREADS),
    Load("enqueue", "Enqueue one at a time", "enqueue", 1, _ON_POSTGRES, uses_app=True),
    Load("enqueue-many", "Enqueue 10,000 at once", "enqueue_many", 1, _ON_POSTGRES, uses_app=True),
    # These loads are the last, because their sessions stay in the cluster.
    _RESULT,
    _with_prefetch(_RESULT, _LARGE_PREFETCH, (REMOVING, "pgqueuer_ahead")),
    Load("write-follower", "One writer at a follower", "write", at_followers=True),
)
