"""The bodies that pass in plain asyncio, but must fail as functions. Each has its reason.

A reason must follow from docs/python/replay.md or docs/reference/replay.md. Anything else is a
fault: mend it.
"""

_CLOCK = "It sleeps until a time of `time.monotonic`, so its replay needs one more timer."

EXCEPTIONS = {
    "test_timeouts.TimeoutTests.test_nested_timeouts": (
        "Events come one at a time. If two timeouts share a deadline, only the outer timeout "
        "expires. It raises the same error as in plain asyncio."
    ),
    "test_waitfor.AsyncioWaitForTest.test_asyncio_wait_for_cancelled": _CLOCK,
    "test_waitfor.AsyncioWaitForTest.test_asyncio_wait_for_timeout": _CLOCK,
}
