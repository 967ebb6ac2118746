"""The loads, and the systems that run each of them."""

from typing import NamedTuple


class Load(NamedTuple):
    name: str  # for `--loads`
    title: str
    command: str  # a method of the driver, or `READ_IN_C`
    concurrency: int = 1
    peers: tuple[str, ...] = ()  # Ritornello runs every load
    at_followers: bool = False

    @property
    def is_latency(self) -> bool:
        return self.command == "latency"


READ_IN_C = "read_in_c"

_QUEUES = ("redis", "nats")
_REDIS = ("redis",)  # nats-py has no synchronous client
_ETCD = ("etcd",)

LOADS = (
    Load("async-1", "Async worker, concurrency 1", "drain", 1, _QUEUES),
    Load("async-10", "Async worker, concurrency 10", "drain", 10, _QUEUES),
    Load("async-64", "Async worker, concurrency 64", "drain", 64, _QUEUES),
    Load("sync-1", "Sync worker, concurrency 1", "drain_in_threads", 1, _REDIS),
    Load("sync-10", "Sync worker, concurrency 10", "drain_in_threads", 10, _REDIS),
    Load("sync-64", "Sync worker, concurrency 64", "drain_in_threads", 64, _REDIS),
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
