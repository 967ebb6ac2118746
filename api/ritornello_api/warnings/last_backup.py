"""The time of the cluster's last checked backup.

Members tell it to each other. To remember it after a restart of all members, each keeps it as the
modification time of an empty file.
"""

import asyncio
import contextlib
import os
from pathlib import Path

from ritornello_api.process.clock import wall_ms
from ritornello_state.limits import HOUR_MS


class LastBackup:
    """The time of the newest checked backup that this node has heard of."""

    def __init__(self) -> None:
        self.time_ms = 0  # 0: none is known
        self.age_max_ms = 0  # 0: no warning
        self._changed = asyncio.Event()

    def learn(self, time_ms: int) -> None:
        # A time from a clock that is far ahead would hide the warning.
        if self.time_ms < time_ms < wall_ms() + HOUR_MS:
            self.time_ms = time_ms
            self._changed.set()

    async def watch(self, directory: Path, age_max_ms: int) -> None:
        """Turn the warning on, and keep the file up to date until the task is cancelled."""
        file = directory / "last-backup"
        with contextlib.suppress(OSError):
            self.learn(round((await asyncio.to_thread(file.stat)).st_mtime * 1000))
        self.age_max_ms = age_max_ms
        while await self._changed.wait():
            self._changed.clear()
            # Without the file, the node at worst warns after a restart.
            with contextlib.suppress(OSError):
                await asyncio.to_thread(_touch, file, self.time_ms / 1000)


def _touch(file: Path, time_s: float) -> None:
    file.touch(mode=0o600)
    os.utime(file, (time_s, time_s))
