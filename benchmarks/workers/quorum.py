"""PostgreSQL with Ritornello's durability: a commit waits for the disks of two of three servers."""

import asyncio
import subprocess
import time
from contextlib import AsyncExitStack
from pathlib import Path

from benchmarks.postgres import Postgres, program
from benchmarks.programs import START_TIMEOUT_S, SystemFailed

_SETTINGS = ("synchronous_standby_names=ANY 1 (*)", "synchronous_commit=on", "fsync=on")
_STANDBYS = 2
_COUNT_IN_QUORUM = """
SELECT count(*) FROM pg_stat_replication
WHERE state = 'streaming' AND sync_state = 'quorum'
    AND current_setting('synchronous_commit') = 'on' AND current_setting('fsync') = 'on'
"""
_POLL_S = 0.05


class Quorum:
    """A primary and two standbys. All users must be able to enter the parents of `directory`."""

    name = "PostgreSQL"
    program = "PostgreSQL's initdb"

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.servers: list[Postgres] = []  # the primary is the first

    @staticmethod
    def is_missing() -> bool:
        return program("initdb") is None

    async def start(self, stack: AsyncExitStack) -> None:
        for number in range(1 + _STANDBYS):
            directory = self.directory / str(number)
            directory.mkdir()
            primary = self.servers[0] if self.servers else None
            server = Postgres(directory, *_SETTINGS, standby_of=primary)
            self.servers.append(server)
            stack.callback(server.kill)
            server.start()

        deadline_s = time.monotonic() + START_TIMEOUT_S
        while self._count_in_quorum() < _STANDBYS and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    def port(self) -> int:
        """The primary's port. Each burst asks for it, so this is where the quorum is checked."""
        count = self._count_in_quorum()
        if count != _STANDBYS:
            raise SystemFailed(f"PostgreSQL has {count} of {_STANDBYS} standbys in its quorum")
        return self.servers[0].port

    def _count_in_quorum(self) -> int:
        url = self.servers[0].url("postgres")
        command = [str(program("psql")), "-XAt", "-c", _COUNT_IN_QUORUM, url]
        return int(subprocess.check_output(command))  # noqa: S603 - ours
