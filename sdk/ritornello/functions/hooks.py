"""Hooks: code of a program that runs around workers, handlers, attempts and steps."""

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

import msgspec

from ritornello.common.interruptions import found_in
from ritornello.functions.core.interruptions import Later
from ritornello.functions.log import log
from ritornello.models import Trace
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Park

if TYPE_CHECKING:
    from ritornello.functions.execution.current import CurrentRun

CONTEXT_BYTES = 16_384


class Hooks:
    """Middleware: subclass this to run your own code around workers, handlers, attempts and steps.

        class Tenants(ritornello.Hooks):
            def carry(self):
                return {"tenant": tenant.get()}

            @contextmanager
            def attempt(self, run):
                tenant.set(run.context.get("tenant"))
                yield  # the function runs here

        app = ritornello.App(hooks=[Tenants()])

    The same hooks work for `def` and `async def` functions. A hook cannot swallow an error. An
    error that a hook raises on exit is only logged, except in `handling`.
    """

    def carry(self) -> Mapping[str, str]:
        """Return strings to propagate to a new run's `CurrentRun.context`.

        Called where the run is started.

        All hooks together can carry 16 KiB of JSON. With more, or after an error, no run starts.
        """
        return {}

    def attempt(self, run: "CurrentRun") -> AbstractContextManager[object]:  # noqa: ARG002
        """Return a context manager that wraps each execution of the function, including replays.

        The function and its steps see the context variables that it sets, and other runs do not. It
        gets the error of a failed attempt, which is `TimeoutError` after the function's `timeout`,
        or if a scheduled run is given up. It gets `Park` if the run is parked for another reason. A
        sleep, `Later`, a cancellation, and a worker that stops or loses the run are not errors. If
        the hook raises an error on entry, the attempt fails with that error.
        """
        return nullcontext()

    def step(self, run: "CurrentRun", name: str) -> AbstractContextManager[object]:  # noqa: ARG002
        """Return a context manager for each attempt of a step, in the thread that executes it.

        A step that returns its recorded result calls no hook. If the hook raises an error on entry,
        the step is not executed, and fails with that error. `Park` parks the run.
        """
        return nullcontext()

    def handling(self, session: HeldSession) -> AbstractContextManager[object]:  # noqa: ARG002
        """Return a context manager for each call of a session handler.

        The handler sees the context variables that it sets. It gets the handler's error,
        `TimeoutError` after the `timeout`, and a `Park` that is raised or returned. A `Store` is
        not an error, whatever its cause. If the worker stops or loses the session, it gets
        `asyncio.CancelledError` or `LeaseLost`. It also gets `Later`, which is no failure, so that
        it can roll back.

        On exit, `session.verdict` contains the verdict. A returned verdict is sent only afterwards,
        so an error in the hook fails the attempt, even on exit.
        """
        return nullcontext()

    def handling_batch(self, sessions: Sequence[HeldSession]) -> AbstractContextManager[object]:  # noqa: ARG002
        """Like `handling`, for each call of a handler with `batch`.

        A verdict for some of the sessions is no error, not even `Park`, and neither is the loss of
        some. Sessions with invalid payloads are a call of their own, which raises `Park`.

        Hooks that define `handling` must define this too, if the app has a batch handler.
        """
        return nullcontext()

    def worker(self) -> AbstractContextManager[object]:
        """Return a context manager for a worker's lifetime, in the worker's own process."""
        return nullcontext()

    def _trace_for_new_session(self) -> Trace | None:
        """The default of `Options.trace` for the app's client."""
        return None


class NotDone(Park):
    """Raised at the end of a step's hook: the step's work is lost, so it must not be recorded."""


def check_hooks(hooks: object, *, has_handlers: bool) -> None:
    if not isinstance(hooks, Hooks):
        if isinstance(hooks, type) and issubclass(hooks, Hooks):
            raise TypeError(f"hooks must be objects: write {hooks.__name__}(), with parentheses")
        raise TypeError(f"hooks must inherit from ritornello.Hooks, and {hooks!r} does not")

    names = ["carry", "attempt", "step", "worker"]
    if has_handlers:  # an app without handlers may use this name for something else
        names.append("handling")
        if not callable(hooks.handling):
            raise TypeError(f"{type(hooks).__name__}.handling hides a method of Hooks: rename it")

    for name in names:
        _check_method(hooks, name)


def check_batch_hooks(hooks: Hooks) -> None:
    """Refuse hooks that a batch handler would silently skip, such as those of a transaction."""
    _check_method(hooks, "handling_batch")
    if _overrides(hooks, "handling") and not _overrides(hooks, "handling_batch"):
        raise TypeError(
            f"{type(hooks).__name__}.handling takes one session, so it cannot wrap a batch "
            "handler: also define handling_batch(self, sessions)"
        )


def _overrides(hooks: Hooks, name: str) -> bool:
    return getattr(getattr(hooks, name), "__func__", None) is not getattr(Hooks, name)


def _check_method(hooks: Hooks, name: str) -> None:
    method = getattr(hooks, name)
    full_name = f"{type(hooks).__name__}.{name}"
    undecorated = inspect.unwrap(method)
    if inspect.iscoroutinefunction(undecorated) or inspect.isasyncgenfunction(undecorated):
        raise TypeError(
            f"write {full_name} without `async`: it works for `async def` functions too"
        )
    if name != "carry" and inspect.isgeneratorfunction(method):
        raise TypeError(f"{full_name} has a `yield`, so it needs @contextlib.contextmanager")


def carried_by(hooks: Iterable[Hooks]) -> dict[str, str]:
    """Collect the context for a new run. Raises TypeError, ValueError, and errors of the hooks."""
    context: dict[str, str] = {}
    for hook in hooks:
        carried: object = hook.carry()
        full_name = f"{type(hook).__name__}.carry"
        if not isinstance(carried, Mapping):
            raise TypeError(f"{full_name} must return a dict, not {type(carried).__name__}")
        for name, value in carried.items():
            if not isinstance(name, str) or not isinstance(value, str):
                raise TypeError(
                    f"{full_name} must return texts as keys and values, but {name!r} is "
                    f"{type(value).__name__}: convert both with str()"
                )
            context[str.__str__(name)] = str.__str__(value)  # msgspec refuses subclasses

    size = len(msgspec.json.encode(context)) if context else 0
    if size > CONTEXT_BYTES:
        largest = max(context, key=lambda name: len(context[name]))
        raise ValueError(
            f"the hooks carry {size:,} bytes, and the limit is {CONTEXT_BYTES:,}: shorten "
            f"{largest[:100]!r}, or pass it as an argument"
        )
    return context


class Around:
    """Nests one method of all hooks, the first outermost. No hook can swallow an error."""

    _refusal: type[Exception] = NotDone

    def __init__(
        self, hooks: Iterable[Hooks], method: Callable[[Hooks], AbstractContextManager[object]]
    ) -> None:
        self._hooks = tuple(hooks)
        self._method = method
        self._entered: list[tuple[Hooks, AbstractContextManager[object]]] = []

    def enter(self) -> None:
        """Enter the hooks. `leave` must follow, also after an error."""
        for hook in self._hooks:
            manager = self._method(hook)
            if not isinstance(manager, AbstractContextManager):
                raise TypeError(
                    f"a method of {type(hook).__name__} has returned {type(manager).__name__}, not "
                    "a context manager: write it with @contextlib.contextmanager and a `yield`"
                )
            manager.__enter__()
            self._entered.append((hook, manager))

    def leave(self, error: BaseException | None, *, may_refuse: bool = False) -> None:
        """Leave the hooks that were entered. They get the error, unless it only interrupts.

        With `may_refuse`, raises the `NotDone` of a hook, which the outer hooks get as the error.
        """
        if not self._is_shown(error):
            error = None

        while self._entered:
            hooks, manager = self._entered.pop()
            kind, trace = (None, None) if error is None else (type(error), error.__traceback__)
            try:
                manager.__exit__(kind, error, trace)
            except KeyboardInterrupt:
                raise
            except BaseException as own:
                if may_refuse and isinstance(own, self._refusal):
                    self.leave(own)
                    raise
                # Other errors are only logged, because a step that was done must be recorded.
                if own is not error:
                    log.exception(
                        "a hook of %s failed on exit",
                        type(hooks).__name__,
                        extra={"code": "hook_failed"},
                    )
            if error is not None:
                error.with_traceback(trace)

    def _is_shown(self, error: BaseException | None) -> bool:
        return isinstance(error, Exception) and not found_in(error, Later)

    def __enter__(self) -> None:
        try:
            self.enter()
        except BaseException as error:
            self.leave(error)
            raise

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        self.leave(error, may_refuse=error is None)


class AroundHandler(Around):
    """The hooks of a handler, which may commit its work as a `with` block does.

    So they see each interruption, and an error at their end prevents the verdict.
    """

    _refusal = Exception

    def _is_shown(self, error: BaseException | None) -> bool:  # noqa: ARG002
        return True
