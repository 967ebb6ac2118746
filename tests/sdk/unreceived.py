"""Reads the messages that a cluster has parked."""

import ritornello.sync
from ritornello_state.parked_messages import UNRECEIVED_NAME, decode


def parked(client: ritornello.sync.Client) -> list[tuple[str, bytes]]:
    """The name and data of each parked message, oldest first."""
    views = [client.get(listed.id) for listed in client.list(UNRECEIVED_NAME)]
    messages = [decode(view.data) for view in views]
    return [(message.name, message.data) for message in messages]
