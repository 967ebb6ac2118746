"""Limits the size of a server's state."""

import json
from urllib.request import Request, urlopen

MIB = 2**20


def limit_the_state(url: str, size_bytes: int) -> None:
    body = json.dumps({"state_bytes": size_bytes}).encode()
    headers = {"Content-Type": "application/json"}
    request = Request(f"{url}/v1/cluster/limits", body, headers, method="PATCH")  # noqa: S310
    urlopen(request).close()  # noqa: S310 - a local server
