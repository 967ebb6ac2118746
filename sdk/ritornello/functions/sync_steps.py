"""Steps of functions, without an event loop."""

import inspect
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from ritornello.functions.calling.styles import check_style
from ritornello.functions.execution.context import current, refuse
from ritornello.functions.execution.own_thread import check_thread
from ritornello.functions.execution.unrecorded import warn_of_plain_call
from ritornello.functions.steps import StepBase, bind_call, check_timeout
from ritornello.sessions.bridge import run
from ritornello.values.encoding import name_of
from ritornello.verdicts import Park

P = ParamSpec("P")
R = TypeVar("R")


class Step(StepBase):
    """Calls functions, records their results, and does not repeat a call that is recorded."""

    def __call__(self, call: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a function, and record its result, so that the call is not repeated.

        If the worker dies before the result is recorded, the function is called again. If the
        function raises an error, the run fails, and the next attempt calls the function again,
        unless the error is `final`: see `App.function`. The result gets the type of the function's
        return annotation.
        """
        task = current.get()
        check_style(task, "app", "step")
        if inspect.iscoroutinefunction(call):
            name = name_of(call)
            reason = (
                f"the step {name} is an `async def`: leave out `async`, or call it from an "
                "@app.aio.function"
            )
            refuse(Park(reason))

        work = bind_call(call, *args, **kwargs)
        if self._tries.timeout_s is not None:
            check_timeout(task, work)
        if task is None:
            check_thread()
            warn_of_plain_call("app.step")
            return call(*args, **kwargs)

        task.activation.pass_on(args)
        returned: R = run(self._do(task, work))
        return returned
