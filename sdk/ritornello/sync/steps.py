"""Steps of functions, without an event loop."""

import inspect
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from ritornello.functions.asking import bind_call, current
from ritornello.functions.encoding import name_of
from ritornello.functions.steps import StepBase, asked_for
from ritornello.functions.threads import check_thread
from ritornello.sync.front import run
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
        if inspect.iscoroutinefunction(call):
            name = name_of(call)
            raise Park(
                f"the step {name} is an `async def`: leave out `async`, or use ritornello.App"
            )
        branch = current.get()
        work = bind_call(call, *args, **kwargs)
        self._tries.check(work, name_of(work))
        if branch is None:
            check_thread()
            return call(*args, **kwargs)
        activation = branch.activation
        asked = asked_for(branch, work, self._name)
        found: R = run(activation.step(branch, asked, work, self._tries))
        return found
