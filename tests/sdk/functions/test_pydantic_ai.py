"""Agents of Pydantic AI in durable functions."""

import asyncio
import importlib
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count

import pytest
from pydantic import BaseModel
from pydantic_ai import (
    AbstractToolset,
    Agent,
    FunctionToolset,
    ModelResponse,
    ModelRetry,
    RunContext,
    TextPart,
    ToolCallPart,
    UsageLimits,
)
from pydantic_ai.capabilities import HandleDeferredToolCalls, ModelFallback, RetryOnModelErrors
from pydantic_ai.exceptions import (
    ModelAuthenticationError,
    ModelHTTPError,
    ModelRateLimitError,
    ModelRequestRejectedError,
    ModelUnavailableError,
    UnexpectedModelBehavior,
    UsageLimitExceeded,
)
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.toolsets import DynamicToolset

import ritornello
import ritornello.sync
from ritornello.errors import RunParked
from ritornello.pydantic_ai import Durability

pytestmark = pytest.mark.live


@pytest.fixture
def app():
    return ritornello.App()


def agent_of(app, model=None, *capabilities, **options):
    capabilities = [*capabilities, Durability(app)]
    return Agent(model or TestModel(), name="support", capabilities=capabilities, **options)


def function_of(app, agent, max_attempts=1, **options):
    @app.function(max_attempts=max_attempts)
    async def support(prompt):
        return (await agent.run(prompt, **options)).output

    return support


async def result_of(function, *args):
    return await (await function.start(*args)).result()


async def test_outside_of_a_run_the_agent_works_as_usual(app):
    agent = agent_of(app)

    @agent.tool_plain
    def look_up():
        return "shipped"

    assert (await agent.run("Where is it?")).output == '{"look_up":"shipped"}'


async def test_each_request_and_tool_call_is_done_once(ritornello_server, app):
    class Answer(BaseModel):
        cents: int

    done = []

    def model(messages, info):
        done.append("model")
        calls = [("price", {"item": "tee"}), ("price", {"item": "tea"})]
        calls.append((info.output_tools[0].name, {"cents": messages[-1].parts[0].content}))
        # Some providers give each call the same id.
        return ModelResponse([ToolCallPart(*calls[len(messages) // 2], tool_call_id="call_0")])

    agent = agent_of(app, FunctionModel(model), output_type=Answer)

    @agent.tool_plain
    def price(item: str):
        done.append(item)
        if item != "tea":
            raise ModelRetry("no such item")
        return 350

    @app.function(max_attempts=1, keep_steps=True)
    async def support() -> Answer:
        return (await agent.run("How much is tea?")).output

    async with ritornello_server.run(app) as running:
        running.kill()
        run = await support.start()
        assert await run.result() == Answer(cents=350)
        names = [step.name for step in await run.steps()]
    assert done == ["model", "tee", "model", "tea", "model"]
    assert names == ["support.model", "support.price"] * 2 + ["support.model"]


@pytest.mark.parametrize("kills", [False, True])
async def test_concurrent_calls_and_agents_get_their_own_results(run_to_end, app, kills):
    async def model(messages, _):
        if len(messages) == 1:  # each agent makes the same calls, with the same ids
            return ModelResponse([ToolCallPart("wait", {"ms": ms}, f"{ms}") for ms in (20, 0, 10)])
        return ModelResponse([TextPart(" ".join(part.content for part in messages[-1].parts))])

    agent, keys = agent_of(app, FunctionModel(model)), []

    @agent.tool
    async def wait(context: RunContext, ms: int):
        keys.append(ritornello.step_key())
        await asyncio.sleep(ms / 1000)
        return f"{context.deps}{ms}"

    @app.function(max_attempts=1)
    async def support():
        found = await asyncio.gather(agent.run("Go", deps="a"), agent.run("Go", deps="b"))
        await app.sleep("1d")
        return [one.output for one in (*found, await agent.run("Go", deps="c"))]

    assert await run_to_end(app, support, kills=kills) == ["a20 a0 a10", "b20 b0 b10", "c20 c0 c10"]
    assert len(keys) == len(set(keys)) == 9


@dataclass
class Deps:
    customer: str
    connection: object


@pytest.mark.parametrize(
    "options",
    [
        lambda name: {"user_prompt": "A long text. " * 200 + name},
        lambda name: {"user_prompt": "Go", "instructions": f"You serve {name}."},
        lambda name: {"user_prompt": "Go", "deps": Deps(name, object())},
    ],
    ids=["prompt", "instructions", "deps"],
)
@pytest.mark.usefixtures("shown")
async def test_calls_in_another_order_fail_the_run(run_to_end, app, options):
    agent, names = agent_of(app), ["ann", "bob"]

    @app.function(max_attempts=1)
    async def support():
        for name in names:
            await agent.run(**options(name))
        names.reverse()
        await app.sleep("1d")

    with pytest.raises(RunParked, match=r"was the step support\.model"):
        await run_to_end(app, support)


async def test_instructions_may_change(run_to_end, app):
    versions = count()
    agent = agent_of(app, instructions=lambda: f"Version {next(versions)}")
    support = function_of(app, agent)
    assert await run_to_end(app, support, "Go", kills=True) == "success (no tool calls)"


async def test_a_tool_can_continue_later_or_park_its_run(run_to_end, app):
    agent, keys = agent_of(app), []
    errors = [ritornello.Later("1h"), ritornello.Park("no such account")]
    support = function_of(app, agent)

    @agent.tool_plain
    def refund():
        keys.append(ritornello.step_key())
        raise errors.pop(0)

    with pytest.raises(RunParked, match="no such account"):
        await run_to_end(app, support, "Go")
    assert keys == [keys[0]] * 2


async def test_text_and_the_output_of_tools_are_emitted_once(ritornello_server, app):
    model = TestModel(custom_output_text="It has shipped.")
    agent = Agent(model, name="support", capabilities=[Durability(app, emit_text=True)])
    support = function_of(app, agent)

    @agent.tool_plain
    def look_up():
        app.emit("Looking. ")

    async with ritornello_server.run(app) as running:
        running.kill()
        run = await support.start("Where is it?")
        assert await run.result() == "It has shipped."
        chunks = [chunk async for chunk in run.follow()]
    assert len(chunks) > 2
    assert "".join(chunks) == "Looking. It has shipped."


async def texts_of(run):
    """What a reader of `emit_text="parts"` shows in the end."""
    texts = {}
    async for chunk in run.follow():
        if not isinstance(chunk, ritornello.Missed):
            before = texts[chunk["response"]] if chunk["offset"] else ""
            assert len(before) == chunk["offset"]
            texts[chunk["response"]] = before + chunk["text"]
    return list(texts.values())


@pytest.mark.parametrize("again", ["text", "no text", "another model"])
async def test_a_reader_can_tell_that_a_response_begins_again(ritornello_server, app, again):
    requests = count()

    async def stream(messages, _):
        number = next(requests)
        if number == 0:
            yield "Let me "
            yield "thi"
            raise ConnectionError
        if number == 1 and again == "another model":
            raise down()
        if len(messages) > 1:
            yield "Shipped."
            return
        if again != "no text":
            yield "I will "
            yield "look."
        yield {1: DeltaToolCall("look_up", "{}")}

    first, second = (FunctionModel(stream_function=stream, model_name=one) for one in "ab")
    agent = with_fallback(app, first, second, emit_text="parts")
    support = function_of(app, agent, max_attempts=2)

    @agent.tool_plain
    def look_up():
        return "shipped"

    async with ritornello_server.run(app) as running:
        running.kill()
        run = await support.start("Where is it?")
        await run.result()
        assert await texts_of(run) == ["I will look." * (again != "no text"), "Shipped."]


async def test_the_text_before_a_pause_of_the_model_stays(ritornello_server, app):
    class Pausing(FunctionModel):
        @asynccontextmanager
        async def request_stream(self, messages, *args, **kwargs):
            async with super().request_stream(messages, *args, **kwargs) as response:
                response.state = "suspended" if len(messages) == 1 else "complete"
                yield response

    async def stream(messages, _):
        yield "One." if len(messages) == 1 else "Two."

    durability = Durability(app, emit_text="parts")
    agent = Agent(Pausing(stream_function=stream), name="support", capabilities=[durability])
    support = function_of(app, agent)
    async with ritornello_server.run(app):
        run = await support.start("Count")
        await run.result()
        assert await texts_of(run) == ["One.", "Two."]


async def test_a_reader_can_tell_agents_apart(ritornello_server, app):
    def writer(name):
        model = TestModel(custom_output_text=f"I am the {name}.")
        return Agent(model, name=name, capabilities=[Durability(app, emit_text="parts")])

    outer, inner = writer("outer"), writer("inner")

    @outer.tool_plain
    async def ask():
        return (await inner.run("Who?")).output

    @app.function(max_attempts=1)
    async def both():
        await asyncio.gather(outer.run("Who?"), outer.run("Who?"))

    async with ritornello_server.run(app):
        run = await both.start()
        await run.result()
        texts = sorted(filter(None, await texts_of(run)))
    assert texts == ["I am the inner."] * 2 + ["I am the outer."] * 2


@pytest.mark.parametrize(("choice", "expected"), [("yes", ["refund"]), ("no", [])])
async def test_a_person_approves_a_tool_call(ritornello_server, app, choice, expected):
    async def approve(_, requests):
        (call,) = requests.approvals
        answer = await app.ask(f"Allow {call.tool_name}?")
        return requests.build_results(approvals={call.tool_call_id: answer == "yes"})

    agent, done = agent_of(app, None, HandleDeferredToolCalls(approve)), []
    support = function_of(app, agent)

    @agent.tool_plain(requires_approval=True)
    def refund():
        done.append("refund")

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        running.kill()
        run = await support.start("Refund it")
        await running.advance("2d")
        (question,) = await client.questions()
        assert done == []
        await client.answer(question.id, choice)
        await run.result()
    assert done == expected


async def test_a_cancelled_run_can_undo_what_its_agent_did(ritornello_server, app):
    agent = agent_of(app)

    @agent.tool_plain(durable=False)
    async def wait_for_payment():
        await app.receive("paid")

    @app.function(max_attempts=1)
    async def support():
        try:
            await agent.run("Go")
        except ritornello.Cancelled:
            return await app.step(str, "released")

    async with ritornello_server.run(app) as running:
        run = await support.start()
        await running.advance("1h")
        await run.cancel()
        assert await run.result() == "released"


async def test_ids_are_unique_and_stay_the_same_in_a_replay(ritornello_server, app):
    agent, seen = agent_of(app), []

    @app.function(max_attempts=1)
    async def support(restarts):
        found = [await agent.run("Go"), await agent.run("Go")]
        found += await asyncio.gather(agent.run("Go"), agent.run("Go"))
        seen.append([id for one in found for id in (one.run_id, one.conversation_id)])
        await app.sleep("1d")
        if restarts:
            app.restart(restarts - 1)

    async with ritornello_server.run(app):
        await result_of(support, 1)
        await result_of(support, 0)
    assert seen[::2] == seen[1::2]
    assert len({id for ids in seen for id in ids}) == 3 * 8


class Background(FunctionModel):
    """A model whose job is done at the third request."""

    def __init__(self):
        super().__init__(self.respond)
        self.calls = []

    async def respond(self, *_):
        self.calls.append("request")
        state = "suspended" if len(self.calls) < 3 else "complete"
        return ModelResponse([TextPart(state)], state=state, provider_response_id="job")

    def continuation_delay(self, _):
        return 3600

    async def cancel_suspended_response(self, _):
        self.calls.append("cancel")


async def test_a_run_sleeps_while_a_background_job_works(ritornello_server, app):
    model = Background()
    support = function_of(app, agent_of(app, model))
    async with ritornello_server.run(app) as running:
        run = await support.start("Go")
        await running.advance("90m")
        assert model.calls == ["request"] * 2
        assert await run.result() == "complete"
    assert model.calls == ["request"] * 3


async def test_cancelling_a_run_cancels_its_background_job(ritornello_server, app):
    model = Background()
    agent = agent_of(app, model)

    @app.function(max_attempts=1)
    async def support():
        await agent.run("Go")

    async with ritornello_server.run(app) as running:
        run = await support.start()
        await running.advance("1m")
        await run.cancel()
        await running.advance(0)
    assert model.calls == ["request", "cancel"]


def failing(*errors, name="model"):
    """A model that raises these errors, and then answers. It counts its requests."""
    errors = [*errors]

    async def respond(*_):
        model.requests += 1
        if errors:
            raise errors.pop(0)
        return ModelResponse([TextPart(name)])

    async def stream(*_):
        yield (await respond()).text

    model = FunctionModel(respond, stream_function=stream, model_name=name)
    model.requests = 0
    return model


def http_error(status, category, **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    return ModelHTTPError.for_category(
        category, status_code=status, model_name="model", headers=headers
    )


async def test_a_function_can_catch_the_errors_that_it_calls_final(run_to_end, app):
    model = failing(http_error(429, ModelRateLimitError, retry_after="60"))
    agent = agent_of(app, model)

    @app.function(max_attempts=1, final=ModelRateLimitError)
    async def support():
        try:
            await agent.run("Go")
        except ModelHTTPError as error:
            await app.sleep("1d")
            return error.status_code

    assert await run_to_end(app, support) == 429
    assert model.requests == 1


def rejected():
    return http_error(400, ModelRequestRejectedError)


def down(**headers):
    return http_error(503, ModelUnavailableError, **headers)


@pytest.mark.parametrize(
    "error",
    [rejected(), ModelHTTPError(400, "model"), UnexpectedModelBehavior("nonsense")],
    ids=["rejected", "400", "nonsense"],
)
async def test_a_hopeless_request_parks_its_run_and_is_not_recorded(ritornello_server, app, error):
    model = failing(error)
    support = function_of(app, agent_of(app, model), max_attempts=20)
    async with ritornello_server.run(app), ritornello_server.client() as client:
        run = await support.start("Go")
        with pytest.raises(RunParked, match=type(error).__name__):
            await run.result()
        assert model.requests == 1
        await client.unpark(run.id)
        assert await run.result() == "model"


async def test_a_usage_limit_can_be_caught_and_is_final(run_to_end, app):
    agent, caught = agent_of(app), []

    @app.function
    async def support():
        limits = UsageLimits(request_limit=0)
        try:
            await agent.run("Go", usage_limits=limits)
        except UsageLimitExceeded:
            caught.append(await app.step(str, "caught"))
        await agent.run("Go", usage_limits=limits)

    with pytest.raises(RunParked, match="UsageLimitExceeded"):
        await run_to_end(app, support)
    assert caught == ["caught"]


@pytest.mark.parametrize(
    "model",
    [
        lambda: failing(down()),
        lambda: failing(http_error(401, ModelAuthenticationError)),
        lambda: FallbackModel(failing(rejected()), failing(down())),
    ],
    ids=["outage", "key", "one of two"],
)
async def test_other_errors_of_a_model_are_retried(run_to_end, app, model):
    support = function_of(app, agent_of(app, model()), max_attempts=2)
    assert await run_to_end(app, support, "Go") == "model"


@pytest.mark.parametrize(
    ("headers", "seconds"), [(["600"], 600), (["9" * 30], 3600), (["900", "600"], 600)]
)
async def test_a_run_waits_as_long_as_the_provider_asks(ritornello_server, app, headers, seconds):
    first, *others = (
        failing(http_error(429, ModelRateLimitError, retry_after=one)) for one in headers
    )
    support = function_of(app, agent_of(app, FallbackModel(first, *others) if others else first))
    async with ritornello_server.run(app) as running:
        run = await support.start("Go")
        await running.advance(seconds - 100)
        assert first.requests == 1
        await running.advance(200)
        assert first.requests == 2
        assert await run.result() == "model"


def with_fallback(app, first, second, **options):
    durability = Durability(app, models={"second": second}, **options)
    return Agent(first, name="support", capabilities=[ModelFallback(second), durability])


@pytest.mark.parametrize("emit_text", [False, True])
@pytest.mark.parametrize(
    ("errors", "answer", "requests"),
    [
        ((1, 0), "second", (1, 1)),
        ((1, 9), "first", (2, 1)),
        ((9, 2), "second", (3, 3)),
    ],
)
async def test_each_attempt_asks_all_models_of_a_fallback(
    run_to_end, app, errors, answer, requests, emit_text
):
    first = failing(*(down() for _ in range(errors[0])), name="first")
    second = failing(*(down() for _ in range(errors[1])), name="second")
    agent = with_fallback(app, first, second, emit_text=emit_text)

    @app.function(max_attempts=3)
    async def support():
        output = (await agent.run("Go")).output
        await app.sleep("1d")
        return output

    assert await run_to_end(app, support) == answer
    assert (first.requests, second.requests) == requests


async def test_a_request_that_all_models_reject_is_final(run_to_end, app):
    first, second = failing(rejected(), name="first"), failing(rejected(), name="second")
    support = function_of(app, with_fallback(app, first, second), max_attempts=20)
    with pytest.raises(RunParked, match="ModelRequestRejectedError"):
        await run_to_end(app, support, "Go")


async def test_an_agent_can_retry_requests_by_itself(run_to_end, app):
    model = failing(down(), down(retry_after="20"))
    support = function_of(app, agent_of(app, model, RetryOnModelErrors()))
    assert await run_to_end(app, support, "Go", kills=True) == "model"
    assert model.requests == 3


class Custom(AbstractToolset):
    id = "custom"

    async def get_tools(self, _):
        return {}

    async def call_tool(self, *_): ...


async def test_tools_that_would_not_be_steps_are_refused(run_to_end, app):
    support = function_of(app, agent_of(app, toolsets=[Custom()]))
    with pytest.raises(RunParked, match="cannot be steps"):
        await run_to_end(app, support, "Go")


async def test_tools_of_a_dynamic_toolset_are_steps(run_to_end, app):
    tools, calls = FunctionToolset(), count(1)
    tools.add_function(lambda: next(calls), name="count")
    support = function_of(app, agent_of(app, toolsets=[DynamicToolset(lambda _: tools, id="all")]))
    assert await run_to_end(app, support, "Go", kills=True) == '{"count":1}'


def test_an_app_of_def_functions_can_have_an_agent(ritornello_server):
    app, calls = ritornello.sync.App(), count(1)
    tools = FunctionToolset(id="all")
    tools.add_function(lambda: next(calls), name="count")
    support = function_of(app.aio, agent_of(app, toolsets=[tools]))
    with ritornello_server.run(app) as running:
        running.kill()
        assert support.sync.start("Go").result() == '{"count":1}'


def test_without_the_library_the_error_names_the_extra(monkeypatch):
    monkeypatch.delitem(sys.modules, "ritornello.pydantic_ai")
    monkeypatch.setitem(sys.modules, "pydantic_ai", None)
    with pytest.raises(ImportError, match=r"ritornello\[pydantic-ai\]"):
        importlib.import_module("ritornello.pydantic_ai")
