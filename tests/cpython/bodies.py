"""Finds the bodies of the interpreter's own tests of asyncio."""

import importlib
import inspect
from collections.abc import Iterator
from importlib.util import find_spec
from typing import NamedTuple
from unittest import IsolatedAsyncioTestCase, TestLoader

PACKAGE = "test.test_asyncio"
# Their `async def` tests need no sockets or subprocesses. Older versions lack some of them.
MODULES = (
    "test_futures2",
    "test_locks",
    "test_queues",
    "test_staggered",
    "test_taskgroups",
    "test_threads",
    "test_timeouts",
    "test_waitfor",
)


class Body(NamedTuple):
    name: str  # module, class and method
    case: type[IsolatedAsyncioTestCase]
    method: str

    async def run(self) -> None:
        """Run the test in the current task. `unittest` would make a loop of its own for it."""
        test = self.case(self.method)
        cleanups = []
        test.addCleanup = lambda call, *args, **kwargs: cleanups.append((call, args, kwargs))
        test.setUp()
        await test.asyncSetUp()
        try:
            await getattr(test, self.method)()
        finally:
            await test.asyncTearDown()
            test.tearDown()
            for call, args, kwargs in reversed(cleanups):
                if inspect.isawaitable(result := call(*args, **kwargs)):
                    await result


def has_tests() -> bool:
    """Many distributions of Python leave the tests out, or have a package for them."""
    return find_spec("test") is not None and find_spec(PACKAGE) is not None


def bodies() -> Iterator[Body]:
    for name in MODULES:
        if find_spec(f"{PACKAGE}.{name}") is None:
            continue
        module = importlib.import_module(f"{PACKAGE}.{name}")
        for _, case in inspect.getmembers(module, inspect.isclass):
            if not issubclass(case, IsolatedAsyncioTestCase):
                continue
            for method in TestLoader().getTestCaseNames(case):
                if inspect.iscoroutinefunction(getattr(case, method)):
                    yield Body(f"{name}.{case.__name__}.{method}", case, method)
