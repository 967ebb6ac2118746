import asyncio

import pytest

from ritornello_cluster.error_text import reason_of


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (OSError(28, "No space left on device"), "[Errno 28] No space left on device"),
        (MemoryError(), "out of memory"),
        (TimeoutError(), "no answer in time"),
        (ConnectionRefusedError(), "connection refused error"),
        (asyncio.CancelledError(), "cancelled error"),
        (OSError(" "), "OS error"),
        (KeyError("n3"), "key error: 'n3'"),
    ],
)
def test_every_error_has_a_reason(error: BaseException, reason: str) -> None:
    assert reason_of(error) == reason
