"""Reads the messages that a cluster has parked."""

import json
from base64 import b64decode
from urllib.request import urlopen

import ritornello.sync


def parked(client: ritornello.sync.Client, theme: int | None = None) -> list[tuple[str, bytes]]:
    """The name and data of each parked message, oldest first. A shared server needs `theme`."""

    def get(path: str) -> dict:
        with urlopen(f"{client._core.urls[0]}/v1/parked_messages{path}") as response:  # noqa: S310 - our own node
            return json.load(response)

    query = "" if theme is None else f"?theme={theme}"
    messages = [get(f"/{listed['id']}") for listed in get(query)["messages"]]
    return [(message["name"], b64decode(message["data"])) for message in messages]
