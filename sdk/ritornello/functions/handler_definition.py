"""Definitions of the session handlers of an app."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, get_args

from ritornello.fields import Theme, theme_of
from ritornello.functions.options import refuse_unknown
from ritornello.models import PolicyChanges
from ritornello.origins import Origin


class HandlerDefinition:
    """The handler of one theme, with its checked options."""

    def __init__(
        self,
        call: Callable[[Any], Any],
        theme: Theme,
        timeout_s: float | None,
        defaults: Mapping[str, int | str],
    ) -> None:
        self.call = call
        self.theme = theme_of(theme)
        self.name = theme if isinstance(theme, str) else str(int(theme))
        self.timeout_s = timeout_s
        self.defaults = defaults  # of the theme's policy

        self.is_async = inspect.iscoroutinefunction(call)
        self.package = str(getattr(call, "__module__", "")).partition(".")[0]
        self.origin = Origin(call)
        self.successor: HandlerDefinition | None = None

        try:
            inspect.signature(call, follow_wrapped=False).bind(None)
        except TypeError:
            raise TypeError(
                f"the handler of {self.name} must take one argument, the session"
            ) from None

    @property
    def newest(self) -> "HandlerDefinition":
        definition = self
        while definition.successor is not None:
            definition = definition.successor
        return definition

    def replace(self, before: "HandlerDefinition", *, has_worker: bool) -> None:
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
        before.successor = self


def policy_defaults_of(settings: Mapping[str, object]) -> dict[str, int | str]:
    """Check the policy settings of `App.handler`. The cluster checks their upper limits."""
    kinds = PolicyChanges.__annotations__
    refuse_unknown("handler", settings, ["timeout", *kinds])
    return {
        name: _checked(name, value, get_args(kinds[name]))
        for name, value in settings.items()
        if value is not None
    }


def _checked(name: str, value: object, choices: tuple[str, ...]) -> int | str:
    if choices:
        if value not in choices:
            raise ValueError(f"{name} is {value!r}; it must be one of {', '.join(choices)}")
        return str(value)

    if isinstance(value, int | float) and value >= 0 and value % 1 == 0:
        return int(value)
    unit = " of milliseconds" if name.endswith("_ms") else ""
    raise ValueError(f"{name} is {value!r}; it must be a whole number{unit}, 0 or more")
