"""Pydantic AI's own tests for engines of durable execution."""

import pytest
from pydantic_ai.durable_exec import conformance

import ritornello
from ritornello.pydantic_ai import Durability

pytestmark = pytest.mark.live


class Engine:
    """Each run stays open after its agent has ended, so that a rewind can replay it."""

    name = "Ritornello"

    def __init__(self, server):
        self.server, self.app = server, ritornello.App()
        self.agent = None
        self.outputs = []

        @self.app.function(max_attempts=1)
        async def converse(prompt):
            try:
                self.outputs.append((await self.agent.run(prompt)).output)
            except Exception as error:  # noqa: BLE001 - the suite judges it
                self.outputs.append(error)
            await self.app.receive("never")

        self.converse = converse

    def durability(self):
        return Durability(self.app)

    async def run(self, agent, prompt):
        self.agent = agent
        async with self.server.run(self.app) as running:
            self.latest = await self.converse.start(prompt)
            return await self.outcome(running)

    async def recover(self, _, *, after=None):
        async with self.server.run(self.app) as running:
            await self.latest.rewind((await self.steps())[:after][-1].number)
            return await self.outcome(running)

    async def steps(self):
        return [one for one in await self.latest.steps() if one.kind == "step"]

    async def outcome(self, running):
        await running.advance(0)
        assert self.outputs, await self.latest.status()
        output, self.outputs = self.outputs[-1], []
        units = [one.name for one in await self.steps()]
        return conformance.EngineRun(self.latest.id, output, units)


class TestConformance(conformance.DurableEngineSuite):
    @pytest.fixture
    def engine(self, ritornello_server):
        return Engine(ritornello_server)  # not async: the suite's tests have a loop of their own
