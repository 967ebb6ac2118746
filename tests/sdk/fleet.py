"""Workers that process sessions while a fault happens, and check that no work is lost."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Sequence

from ritornello import Client, Options, Remove, Session, Store, Verdict, Worker, WorkerOptions
from ritornello.errors import DeadlineExceeded, LeaseLost, RitornelloError

THEME = 7
LEASE_MS = 3000

# The errors that handlers may get, according to the documentation.
DOCUMENTED = (LeaseLost, DeadlineExceeded)


class Fleet:
    """Workers, a producer, and their observations."""

    def __init__(self, urls: list[str], *, sessions: int, seed: int = 1) -> None:
        self.urls = urls
        self.count = sessions
        self.chance = random.Random(seed)
        self.created: set[str] = set()
        self.acknowledged: dict[str, list[bytes]] = defaultdict(list)  # appends, by session
        self.unexpected: list[BaseException] = []
        self.losses = 0
        self.workers: list[Worker] = []
        self.attempts = 0

    async def handle(self, session: Session) -> Verdict:
        self.attempts += 1
        for number in range(2):
            mark = b"%d.%d;" % (session.epoch, number)
            try:
                await session.append(mark)
            except RitornelloError as error:
                if not isinstance(error, DOCUMENTED):
                    self.unexpected.append(error)
                self.losses += isinstance(error, LeaseLost)
                raise
            self.acknowledged[session.id].append(mark)
            await asyncio.sleep(self.chance.uniform(0, 0.05))
        if self.chance.random() < 0.1:
            return Store(after=0)
        self.check(session)
        return Remove()

    def check(self, session: Session) -> None:
        """Check that all acknowledged appends exist, in order, and that holders did not overlap."""
        found = session.data.split(b";")[1:-1]
        epochs = [int(one.split(b".")[0]) for one in found]
        if epochs != sorted(epochs):
            self.unexpected.append(AssertionError(f"two holders at once: {session.id} {found}"))
        places = iter(found)
        acknowledged = [one.rstrip(b";") for one in self.acknowledged[session.id]]
        if not all(one in places for one in acknowledged):
            self.unexpected.append(
                AssertionError(f"lost appends: {session.id} {acknowledged} {found}")
            )

    async def produce(self, client: Client) -> None:
        while (number := len(self.created)) < self.count:
            created = await client.new(THEME, b"begin;", key=f"k{number}", after=0)
            self.created.add(created.id)
            await asyncio.sleep(0.02)

    async def run(self, client: Client, fault: asyncio.Future[None]) -> None:
        """Process all sessions while `fault` happens, then check the results."""
        await client.set_policy(THEME, lease_ms=LEASE_MS, repeat_ms=0)
        async with Client(self.urls, options=Options(silence_s=2.0)) as other:
            for one in (client, other):
                worker = Worker(one, options=WorkerOptions(concurrency=20, failures_max=None))
                worker.handler(THEME)(self.handle)
                self.workers.append(worker)
            running = [asyncio.ensure_future(one.run()) for one in self.workers]
            await asyncio.gather(self.produce(client), fault)
            await asyncio.wait_for(self.wait_until_empty(client, running), 60)
            for worker in self.workers:
                worker.stop()
            await asyncio.gather(*running)
        left = [one async for one in client.list(THEME)]
        assert not left, left
        assert len(self.created) == self.count
        assert not self.unexpected, self.unexpected

    async def wait_until_empty(
        self, client: Client, running: Sequence[asyncio.Future[None]]
    ) -> None:
        while [one async for one in client.list(THEME)]:
            for one in running:
                if one.done():
                    one.result()
            await asyncio.sleep(0.2)
