"""Definitions of the session handlers of an app."""

import inspect
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from ritornello import limits
from ritornello.app.payloads import accepts_none, result_type_of, with_payload
from ritornello.common.origins import Origin
from ritornello.common.times import duration_of
from ritornello.fields import Seconds, Theme, theme_of
from ritornello.functions.backend.access import Access
from ritornello.functions.job_definition import JobDefinition
from ritornello.functions.options import defaults_of, refuse_unknown
from ritornello.functions.values.stored_errors import Errors
from ritornello.models import PolicyChanges
from ritornello.values.data import PayloadType
from ritornello.workers.batches.collector import Batching
from ritornello.workers.returning import Keeping

_DAY_MS = 86_400_000


class HandlerDefinition(JobDefinition):
    """The handler of one theme, with its checked options."""

    noun = "job"

    def __init__(
        self,
        call: Callable[..., Any],
        access: Access,
        theme: Theme,
        timeout_s: float | None,
        defaults: Mapping[str, int | str],
        errors: Errors,
        payload_type: PayloadType | None = None,
        batching: Batching | None = None,
        keep_s: float | None = None,
        concurrency: int | None = None,
    ) -> None:
        self._annotated = call
        self.call = call
        self.access = access
        if payload_type is not None and batching is None:
            self.call = with_payload(call, payload_type)
        self.payload_type = payload_type
        self.batching = batching
        self.concurrency = concurrency
        self.call_id = id(call)  # the themes of one handler share its slots
        self.logged_conflict = ""  # between `batching` and the theme's policy

        self.theme = theme_of(theme)
        self.name = theme if isinstance(theme, str) else str(int(theme))
        self.schedule_name = f"schedule.{self.name}"  # names the function behind `every` or `cron`
        self.timeout_s = timeout_s
        self._keep_s = keep_s
        self.defaults = defaults  # of the theme's policy
        self.errors = errors

        self.is_async = inspect.iscoroutinefunction(call)
        self.package = str(getattr(call, "__module__", "")).partition(".")[0]
        self.origin = Origin(call)

    @cached_property
    def keeping(self) -> Keeping:
        """The result's class may be defined after the handler, so it is read at the first use."""
        result_type = result_type_of(self._annotated, is_batch=self.batching is not None)
        return Keeping(self._keep_s, result_type, needs_result=not accepts_none(result_type))

    @property
    def result_type(self) -> Any:  # noqa: ANN401 - any type
        return self.keeping.result_type

    @property
    def missing(self) -> str:
        return (
            "has left no record, but may have succeeded: a job without a key, result or published "
            "value is not kept. Or it was cancelled or removed, or its result has expired. To keep "
            f'a record, set keep= in @app.handler("{self.name}"), or pass key= to `new`'
        )

    @property
    def missing_with_key(self) -> str:
        return (
            "was cancelled or removed, or its result has expired. To keep results longer, set "
            f'keep= in @app.handler("{self.name}")'
        )

    def replace(self, before: HandlerDefinition, *, has_worker: bool) -> None:
        """Replace an earlier definition of the same handler, as a repeated notebook cell does."""
        if not self.origin.is_again(before.origin):
            raise ValueError(
                f"theme {self.name} already has a handler, at {before.origin}; the second one is "
                f"at {self.origin}"
            )
        if has_worker and self.is_async != before.is_async:
            raise ValueError(
                f"the handler of {self.name} cannot change between `def` and `async def` while a "
                "worker runs it: stop the worker first"
            )
        if has_worker and self.batching != before.batching:
            raise ValueError(
                f"the handler of {self.name} cannot change its batch or linger while a worker "
                "runs it: stop the worker first"
            )
        if has_worker and self.concurrency != before.concurrency:
            raise ValueError(
                f"the handler of {self.name} cannot change its concurrency while a worker runs it: "
                "stop the worker first"
            )
        before.successor = self


def batching_of(
    batch: object, linger: Seconds | None, defaults: Mapping[str, int | str]
) -> Batching | None:
    """Check the options `batch` and `linger` of `App.handler`. Raises TypeError and ValueError."""
    if batch is None:
        if linger is not None:
            raise TypeError("linger is the time to wait for a full batch, so it needs batch=N")
        return None
    if type(batch) is not int or not 1 <= batch <= limits.COUNT_MAX:
        raise ValueError(
            f"batch is {batch!r}; it must be a number of sessions from 1 to {limits.COUNT_MAX}"
        )
    if defaults.get("max_attempts") == 1:
        raise ValueError(
            "with batch and max_attempts=1, one bad session would park its whole batch: allow at "
            "least 3 attempts"
        )

    if 0 < int(defaults.get("max_active", 0)) < batch:
        raise ValueError(
            f"max_active counts sessions, so no batch could reach {batch}: set max_active={batch} "
            "for one full batch at a time, or run a single worker with concurrency=1"
        )

    linger_s = 0 if linger is None else duration_of(linger, "linger")
    if linger_s > _DAY_MS / 1000:
        raise ValueError(f"linger is {linger!r}; it must be at most a day")
    if 0 < int(defaults.get("progress_ms", 0)) <= linger_s * 1000:
        raise ValueError("linger must be shorter than progress_ms, which includes that wait")
    return Batching(batch, linger_s)


def check_concurrency(concurrency: object) -> None:
    """Check the option `concurrency` of `App.handler`. Raises ValueError."""
    is_valid = type(concurrency) is int and 1 <= concurrency <= limits.COUNT_MAX
    if concurrency is not None and not is_valid:
        raise ValueError(
            f"concurrency is {concurrency!r}; it must be a number from 1 to {limits.COUNT_MAX}"
        )


def policy_defaults_of(settings: Mapping[str, object]) -> dict[str, int | str]:
    """Check the policy settings of `App.handler`. Raises TypeError and ValueError."""
    kinds = PolicyChanges.__annotations__
    own_options = ["timeout", "keep", "errors", "payload", "batch", "linger", "concurrency"]
    own_options += ["every", "cron", "zone", "missed"]
    refuse_unknown("@app.handler", settings, [*own_options, *kinds])
    return {"max_attempts": limits.HANDLER_ATTEMPTS, **defaults_of(settings)}
