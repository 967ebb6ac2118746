"""kombu's tests for all transports are base classes. This file is copied next to them."""

import os
import socket
from urllib.parse import urlsplit

import pytest
from kombu import Connection
from t.integration import common, test_redis

URL = os.environ["TEST_BROKER"]


@pytest.fixture
def dead_url():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield urlsplit(URL)._replace(netloc=f"127.0.0.1:{reserved.getsockname()[1]}").geturl()


@pytest.fixture
def connection():
    return Connection(URL, transport_options={"first_priority": "low"})


@pytest.fixture
def invalid_connection(dead_url):
    return Connection(dead_url)


@pytest.fixture
def failover_connection(dead_url):
    return Connection(f"{dead_url};{URL}")


# Finding them by name also finds those of a later version.
_BASES = {name: one for name, one in vars(common).items() if name.startswith(("Base", "Basic"))}
_BASES["BasePriority"] = test_redis.test_RedisPriority  # with 0 first
globals().update({f"test_{name}": type(name, (one,), {}) for name, one in _BASES.items()})
