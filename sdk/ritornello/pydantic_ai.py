"""Pydantic AI: each model request and each tool call of an agent is a step of the run.

    agent = Agent("openai:gpt-5", name="support", capabilities=[Durability(app)])

    @app.function
    async def support(question: str) -> str:
        return (await agent.run(question)).output

Outside a run, and inside a step, the agent works as usual.

Install the `ritornello[pydantic-ai]` extra.
"""

from collections import Counter
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, fields, is_dataclass
from hashlib import blake2b
from http import HTTPStatus
from typing import Any, Literal, TypeVar
from uuid import NAMESPACE_OID, uuid5
from weakref import WeakKeyDictionary

import msgspec

from ritornello import sync
from ritornello.app.async_app import App
from ritornello.app.base import AppBase
from ritornello.functions.backend.output import CHUNK_BYTES
from ritornello.functions.core.interruptions import Later
from ritornello.functions.event_loop.tasks import TaskActivation
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import current, current_step, refuse
from ritornello.functions.values.final import error_of, mark_final, raised_of
from ritornello.functions.values.stored_errors import summary_of
from ritornello.runs.records import Raised
from ritornello.verdicts import Park

try:
    from pydantic_ai import (
        AbstractToolset,
        AgentRunResult,
        AgentStreamEvent,
        ExternalToolset,
        FunctionToolset,
        ModelMessage,
        ModelResponse,
        ModelRetry,
        PartDeltaEvent,
        PartStartEvent,
        RunContext,
        SystemPromptPart,
        TextPart,
        TextPartDelta,
    )
    from pydantic_ai.capabilities import (
        AbstractCapability,
        CapabilityOrdering,
        CombinedCapability,
        ModelFallback,
        RetryOnModelErrors,
        WrapRunHandler,
    )
    from pydantic_ai.durable_exec import (
        JSON_CODEC,
        BaseDurabilityCapability,
        BoundDurableOperation,
        DurabilityEngineSpec,
        DurableOperation,
        DurableOperationBackend,
        DynamicToolsetCallToolParams,
        EventStreamHandlerId,
        JournalOperationNamer,
        ModelRequestId,
        ModelRequestParams,
        ToolsetCallToolId,
        ToolsetCallToolParams,
        conversation_id_from_run_id,
        durable_unit_scope,
        is_non_retryable,
        model_error_retry_after,
    )
    from pydantic_ai.exceptions import (
        FallbackExceptionGroup,
        ModelAPIError,
        ModelAuthenticationError,
        ModelHTTPError,
        ModelRequestRejectedError,
    )
    from pydantic_ai.models import Model, ModelRequestContext
    from pydantic_core import to_json
except ImportError as error:
    raise ImportError(
        "ritornello.pydantic_ai needs Pydantic AI 2.82 or later: install ritornello[pydantic-ai]"
    ) from error

__all__ = ["Durability"]

D = TypeVar("D")

_Operation = DurableOperation[Any, Any, Any]
_ToolCall = ToolsetCallToolParams | DynamicToolsetCallToolParams

# A replay does not compare arguments that look like random tokens, as a hex digest does. Our
# digests must be compared, so `_digest` replaces their digits with letters.
_LETTERS = str.maketrans("0123456789", "ghijklmnop")
_CHUNK_CHARS = CHUNK_BYTES // 8  # JSON needs up to 6 bytes for a character
_RETRY_AFTER_MIN_S = 1
_RETRY_AFTER_MAX_S = 3600
_FAILED = "ritornello_error"  # a failed request's result has this key instead of a response

# How often each task has run an agent
_AGENT_RUNS = WeakKeyDictionary[Activation, Counter[str]]()

# The model request in progress
_request: ContextVar[ModelRequestParams | None] = ContextVar("ritornello_request", default=None)

_ENGINE = DurabilityEngineSpec(
    engine_name="Ritornello",
    durable_unit_noun="step",
    durable_container_noun="function",
    codec=JSON_CODEC,
    serialization_failure=lambda error: Park(
        f"a step of an agent was done, but its result cannot be written as JSON: {error}"
    ),
    # Opening a connection is a side effect, so only a step may do it.
    toolset_lifecycles={
        "function": "enter-always",
        "mcp": "enter-in-durable-unit",
        "dynamic": "enter-never",
    },
    unsupported_runtime_toolset_kinds=frozenset(("function", "mcp", "dynamic")),
)


class Durability(BaseDurabilityCapability[D]):
    """A capability that turns an agent's model requests and tool calls into steps of the run.

    The agent needs a `name`. With `emit_text`, the model's text is streamed to `App.emit` as it is
    generated. With `emit_text="parts"`, each chunk is a dict: its `text` belongs at the `offset` of
    a `response`. `models` names further models, which `agent.run(model=...)` can choose.
    """

    engine_spec = _ENGINE  # Pydantic AI reads this

    def __init__(
        self,
        app: App | sync.App,
        *,
        emit_text: bool | Literal["parts"] = False,
        models: Mapping[str, Model] | None = None,
    ) -> None:
        if not isinstance(app, AppBase):
            raise TypeError(f"Durability needs a ritornello.App, not {type(app).__name__}")
        emit = self._emit_parts if emit_text == "parts" else self._emit
        super().__init__(models=models, event_stream_handler=emit if emit_text else None)
        self._app = app.aio

    @property
    def in_durable_context(self) -> bool:
        """Whether a function calls the agent."""
        branch = current.get()
        if branch is not None and not isinstance(branch.activation, TaskActivation):
            reason = "an agent with Durability needs an `async def` function: use @app.aio.function"
            refuse(Park(reason))
        return branch is not None

    def get_durable_operation_backend(self) -> DurableOperationBackend[Any]:
        """The object that makes the steps."""
        return _Backend(self._app, self.name)

    def get_default_run_id(self) -> str | None:
        """An id that is the same each time the function begins again."""
        task = current.get()
        if task is None:
            return None
        counts = _AGENT_RUNS.setdefault(task.activation, Counter())
        counts[task.path] += 1
        view = task.activation.run_backend.view
        journal = task.activation.journal
        run = view.id, view.created_ms, journal.call.at, journal.anew
        return str(uuid5(NAMESPACE_OID, repr((*run, task.path, counts[task.path]))))

    def get_default_conversation_id(self, run_id: str) -> str | None:
        """Likewise, for a new conversation."""
        return conversation_id_from_run_id(run_id) if self.in_durable_context else None

    async def for_run(self, ctx: RunContext[D]) -> AbstractCapability[D]:
        """Add `_Outage` if the agent goes on after a failed request.

        In `for_agent`, a further capability would shift the tasks of open runs.
        """
        capability = await super().for_run(ctx)
        leaves = _leaves(None if self.agent is None else self.agent.root_capability)
        goes_on = any(isinstance(leaf, ModelFallback | RetryOnModelErrors) for leaf in leaves)
        if goes_on and current.get() is not None:
            return CombinedCapability([_Outage[D](), capability])
        return capability

    async def wrap_run(self, ctx: RunContext[D], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        """Tell the run which errors are final."""
        try:
            return await super().wrap_run(ctx, handler=handler)
        except Exception as error:
            if current.get() is not None and _is_hopeless(error):
                mark_final(error)
            raise

    async def durable_sleep(self, seconds: float) -> None:
        """Wait, as between two looks at a model's background job."""
        if self._app.patched("pydantic-ai-sleep"):  # a sleep shifts the numbers of later steps
            await self._app.sleep(max(seconds, 0))
        else:
            await super().durable_sleep(seconds)

    def get_wrapper_toolset(self, toolset: AbstractToolset[D]) -> AbstractToolset[D] | None:
        """Refuse tools that cannot be steps."""
        wrapped = super().get_wrapper_toolset(toolset)
        if self.in_durable_context:
            # The visitor does not reach the toolsets whose calls have become steps.
            (wrapped or toolset).visit_and_replace(_refuse_unrecorded)
        return wrapped

    async def _emit(self, _: RunContext[D], events: AsyncIterable[AgentStreamEvent]) -> None:
        async for text in _texts(events):
            self._app.emit(text)

    async def _emit_parts(
        self, ctx: RunContext[D], events: AsyncIterable[AgentStreamEvent]
    ) -> None:
        request = _request.get()
        offset = 0

        # The response's id is not the step's key, because a fallback model continues in another
        # step. A request that continues a paused response ends with that response, and adds to its
        # text.
        last = [] if request is None else request.messages[-1:]
        paused = _content_of(message for message in last if isinstance(message, ModelResponse))
        response = _digest([ctx.run_id, ctx.run_step, paused])[:16]

        # Clear the text of the previous attempt, because this attempt may have no text.
        if request is not None:
            self._app.emit({"response": response, "offset": 0, "text": ""})
        async for text in _texts(events):
            self._app.emit({"response": response, "offset": offset, "text": text})
            offset += len(text)


async def _texts(events: AsyncIterable[AgentStreamEvent]) -> AsyncIterator[str]:
    """Yield the text of a response, in pieces that fit into a chunk."""
    async for event in events:
        match event:
            case (
                PartStartEvent(part=TextPart(content=text))
                | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
            ):
                for start in range(0, len(text), _CHUNK_CHARS):
                    yield text[start : start + _CHUNK_CHARS]
            case _:
                pass


def _refuse_unrecorded(toolset: AbstractToolset[D]) -> AbstractToolset[D]:
    """Park the run for a toolset whose tools would be called again after each crash."""
    if isinstance(toolset, ExternalToolset):
        return toolset
    if isinstance(toolset, FunctionToolset) and all(
        tool.durable is False for tool in toolset.tools.values()
    ):
        return toolset
    reason = (
        f"the tools of {toolset.label} cannot be steps: give the agent a function that returns "
        "this toolset, as in DynamicToolset(lambda ctx: toolset, id=...)"
    )
    return refuse(Park(reason))


def _is_hopeless(error: BaseException) -> bool:
    """Whether each attempt would end with this error."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_hopeless, error.exceptions))
    if type(error) is ModelHTTPError:  # a model that gives its errors no category
        return error.status_code == HTTPStatus.BAD_REQUEST
    if isinstance(error, ModelAuthenticationError):  # the next worker may have a valid key
        return False
    return isinstance(error, ModelRequestRejectedError) or is_non_retryable(error)


def _retry_after_s(error: BaseException) -> float | None:
    """The pause that a provider has asked for. With several errors, the shortest pause."""
    if isinstance(error, BaseExceptionGroup):
        pauses_s = [_retry_after_s(inner) for inner in error.exceptions if not _is_hopeless(inner)]
        return None if None in pauses_s else min(filter(None, pauses_s), default=None)
    seconds = model_error_retry_after(error, maximum=_RETRY_AFTER_MAX_S)
    return None if seconds is None else max(seconds, _RETRY_AFTER_MIN_S)


def _is_for_function(error: Exception) -> bool:
    """Whether the durable function has its own rule for this error of the current step."""
    work = current_step.get()
    return work is None or isinstance(error, (Park, Later, *work.activation.definition.final))


@contextmanager
def _in_step() -> Iterator[None]:
    """Surround the work of a step. A provider's `Retry-After` becomes `Later`."""
    try:
        with durable_unit_scope():
            yield
    except Exception as error:
        if _is_for_function(error):
            raise
        if _is_hopeless(error):
            mark_final(error)  # the error stays final even if a hook catches it
        elif seconds := _retry_after_s(error):
            raise Later(seconds, summary_of(error, "type")) from error
        raise


def _leaves(root: AbstractCapability[D] | None) -> list[AbstractCapability[D]]:
    leaves: list[AbstractCapability[D]] = []
    if root is not None:
        root.apply(leaves.append)
    return leaves


@dataclass
class _Outage(AbstractCapability[D]):
    """Lets a run try again after `ModelFallback` or `RetryOnModelErrors` has given up.

    These capabilities can go on only after a recorded error, so each replay gives up in the same
    way. This class then adds a step, which fails at first, and asks the models again in later
    attempts.
    """

    turn: int = 0
    failed: dict[str | None, tuple[_Steps, ModelRequestParams]] = field(default_factory=dict)
    is_recent: bool = False  # whether the last error is from this attempt

    @staticmethod
    def of(params: object) -> _Outage[Any] | None:
        """Find the instance for a request whose error can be recorded."""
        if not isinstance(params, ModelRequestParams):
            return None
        # This request continues a paused response. A recorded error would cancel the job that
        # produces the response.
        if isinstance(params.messages[-1], ModelResponse):
            return None
        leaves = _leaves(params.run_context.root_capability)
        return next((leaf for leaf in leaves if isinstance(leaf, _Outage)), None)

    def add(self, steps: _Steps, params: ModelRequestParams, *, is_recent: bool) -> None:
        if self.turn != params.run_context.run_step:
            self.turn = params.run_context.run_step
            self.failed = {}
        self.failed[params.model_id] = steps, params
        self.is_recent = is_recent

    def get_ordering(self) -> CapabilityOrdering:
        return CapabilityOrdering(position="outermost")  # the outermost gets an error last

    async def on_model_request_error(
        self,
        ctx: RunContext[D],
        *,
        request_context: ModelRequestContext,  # noqa: ARG002
        error: Exception,
    ) -> ModelResponse:
        if self.turn != ctx.run_step or not self.failed or isinstance(error, ModelRetry):
            raise error

        async def ask_again() -> object:
            if self.is_recent:
                raise error
            errors: list[Exception] = []
            for steps, params in self.failed.values():
                try:
                    return await steps.execute(params)
                except ModelAPIError as again:
                    errors.append(again)
            raise FallbackExceptionGroup("all models failed", errors) if errors[1:] else errors[0]

        steps, params = next(iter(self.failed.values()))
        loaded = steps.operation.result_codec.load(await steps.step(ask_again, params))
        # The response of a stream may be wrapped.
        response: ModelResponse = loaded if isinstance(loaded, ModelResponse) else loaded.response
        return response


def _record_of(error: ModelAPIError) -> dict[str, object] | None:
    """The result for a failed request. None if no other request may follow it."""
    # If the error contains a response, the model has already streamed a part of that response.
    if _is_for_function(error) or any(
        type(value) is ModelResponse for value in vars(error).values()
    ):
        return None
    raised = raised_of(error)
    public = {name: value for name, value in raised.vars.items() if not name.startswith("_")}
    return {_FAILED: msgspec.to_builtins(msgspec.structs.replace(raised, vars=public))}


class _Backend(DurableOperationBackend[Any]):
    def __init__(self, app: App, agent: str) -> None:
        self._app = app
        self._agent = agent

    def bind(self, operation: _Operation) -> _Steps:
        return _Steps(self._app, self._agent, operation)

    def config_for_tool(self, *_: object, **__: object) -> dict[str, Any]:
        return {}

    def registrations(self) -> Sequence[Callable[..., object]]:
        return ()


class _Steps(BoundDurableOperation[Any, Any, Any]):
    """Makes a step of each call of an operation, such as a model request."""

    def __init__(self, app: App, agent: str, operation: _Operation) -> None:
        self._app = app
        self._agent = agent
        self._operation = operation

    @property
    def operation(self) -> _Operation:
        return self._operation

    async def __call__(self, params: object, *, config: object = None) -> object:  # noqa: ARG002
        operation = self._operation
        if isinstance(operation.operation_id, EventStreamHandlerId):
            return None  # these are events between model requests, which have no text to emit

        outage = _Outage.of(params) if isinstance(operation.operation_id, ModelRequestId) else None
        has_failed = False

        async def execute() -> object:
            nonlocal has_failed
            try:
                return await self.execute(params)
            except ModelAPIError as error:
                if outage is None or (record := _record_of(error)) is None:
                    raise
                has_failed = True
                return record

        # Even on the first execution, the agent continues with the recorded form of the result.
        recorded = await self.step(execute, params)
        if (
            isinstance(params, ModelRequestParams)
            and isinstance(recorded, dict)
            and _FAILED in recorded
        ):
            if outage is not None:
                outage.add(self, params, is_recent=has_failed)
            raise error_of(msgspec.convert(recorded[_FAILED], Raised), ModelAPIError)
        return operation.result_codec.load(recorded)

    async def execute(self, params: object) -> object:
        """Do the operation, and return its result as plain values."""
        token = _request.set(params if isinstance(params, ModelRequestParams) else None)
        try:
            return self._operation.result_codec.dump(await self._operation.handler(params))
        finally:
            _request.reset(token)

    async def step(self, call: Callable[[], Awaitable[object]], params: object) -> Any:  # noqa: ANN401 - any JSON
        """Make `call` the step for these parameters."""

        async def work(**_: object) -> Any:  # noqa: ANN401 - any JSON
            with _in_step():
                return await call()

        work.__name__ = self._name(params)
        return await self._app.step(work, **self._marks(params))

    def _name(self, params: object) -> str:
        id = self._operation.operation_id
        if isinstance(id, ModelRequestId):
            return f"{self._agent}.model"
        if isinstance(id, ToolsetCallToolId) and isinstance(params, _ToolCall):
            return f"{self._agent}.{params.name}"
        return JournalOperationNamer(self._agent).operation_name(id)

    def _marks(self, params: object) -> dict[str, object]:
        """The arguments by which the run recognises a step.

        Text must stay the same. A list may change, unless it then matches another step.
        """
        if isinstance(params, ModelRequestParams):
            messages = params.messages
            parts = [part for message in messages for part in message.parts]
            prompts = [part.content for part in parts if isinstance(part, SystemPromptPart)]
            instructions = [getattr(message, "instructions", None) for message in messages[-1:]]
            return {
                "conversation": _digest(_content_of(messages)),
                "setup": [params.model_id, *instructions, *prompts],
                **_marks_of_deps(params.run_context.deps),
            }

        if isinstance(params, _ToolCall):
            # `step_key` depends on this, so the digest must be stable. It includes the task,
            # because the ids of calls can repeat between concurrent agents.
            branch = current.get()
            task = "" if branch is None else branch.path
            return {
                "call": _digest([task, params.ctx.tool_call_id, _content_of(params.ctx.messages)])
            }

        inputs = self._operation.cache_identity.project(params)
        return {"input": [value for value in inputs if not isinstance(value, RunContext)]}


def _marks_of_deps(deps: Any) -> dict[str, object]:  # noqa: ANN401 - the user chooses the type
    marks = {"deps": deps}
    # Add each field separately, so that a field with a connection does not hide the others.
    if is_dataclass(deps):
        marks |= {
            f"deps.{member.name}": [getattr(deps, member.name, None)] for member in fields(deps)
        }
    return marks


def _content_of(messages: Iterable[ModelMessage]) -> list[object]:
    """The content of a conversation, without times, ids and instructions."""
    parts = (part for message in messages for part in message.parts)
    return [
        [part.part_kind, *(getattr(part, name, None) for name in ("tool_name", "args", "content"))]
        for part in parts
        if not isinstance(part, SystemPromptPart)
    ]


def _digest(value: object) -> str:
    json = to_json(value, bytes_mode="base64", fallback=lambda unknown: type(unknown).__qualname__)
    return blake2b(json, digest_size=16).hexdigest().translate(_LETTERS)
