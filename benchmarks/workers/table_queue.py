"""What the clients of the queues on PostgreSQL have in common."""

from typing import ClassVar

from psycopg import AsyncConnection

from benchmarks.postgres import Postgres
from benchmarks.workers.jobs import Jobs, Settings


class TableQueue:
    table: ClassVar[str]  # has the jobs
    is_open: ClassVar[str]  # the condition for a job in that table that has not succeeded
    history: ClassVar[str] = ""  # a further table that grows with each job, if there is one

    async def connect(self, port: int) -> None:
        self._url = f"postgresql://{Postgres.user}@{Postgres.host}:{port}/postgres"
        self._database = await AsyncConnection.connect(self._url, autocommit=True)

    def window(self, _settings: Settings) -> int:
        return 0

    async def count_jobs(self) -> int:
        query = f"SELECT count(*) FROM {self.table} WHERE {self.is_open}"  # noqa: S608 - constants
        (row,) = await (await self._database.execute(query)).fetchall()
        return int(row[0])

    async def discard(self, _jobs: Jobs) -> None:
        await self._database.execute(f"TRUNCATE {self.table} CASCADE")

    async def _tidy(self) -> None:
        """Call this before a worker starts, so that no dead rows or stale statistics slow it."""
        if self.history:
            await self._database.execute(f"TRUNCATE {self.history}")
        await self._database.execute(f"DELETE FROM {self.table} WHERE NOT ({self.is_open})")  # noqa: S608
        await self._database.execute(f"VACUUM ANALYZE {self.table}")
