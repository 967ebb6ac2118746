"""Counts a server's commits, and creates sessions to work on."""

import asyncio

from ritornello_state import EventKind

CALL = '{"function": "job"}'


class Commits:
    """Counts the commits that change sessions. Ticks and heartbeats depend on the time."""

    def __init__(self, node):
        self.count = 0
        self.ended = 0
        node.front.gateway.watchers.append(self)

    def on_applied(self, applied):
        kinds = [event[0] for event in applied.raw_events]
        self.count += any(kind != EventKind.POLICY_CHANGED for kind in kinds)
        self.ended += kinds.count(EventKind.REMOVED) + kinds.count(EventKind.DONE)


async def fill(client, sessions, theme="job"):
    await asyncio.gather(*(client.new(theme, CALL, after=0) for _ in range(sessions)))
