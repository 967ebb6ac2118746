"""Reads a server's HTTP routes."""

import json
from typing import Any
from urllib.request import urlopen

from ritornello.testing import LocalServer


def get(server: LocalServer, path: str) -> Any:
    with urlopen(f"{server.url}/v1/{path}") as answer:  # noqa: S310 - our own server
        return json.load(answer)
