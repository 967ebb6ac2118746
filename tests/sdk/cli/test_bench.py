"""The benchmark on a slow cluster."""

import pytest

from ritornello.testing import LocalServer
from tests.sdk.cli.commands import Shell
from tests.sdk.cli.outcomes import finished

pytestmark = pytest.mark.live


def test_at_least_one_operation_is_measured() -> None:
    quick = ("--sessions", 1, "--seconds", 0.1, "--warm-up", 0)
    with LocalServer() as slow, slow.faults.delay(0.5, of="new"):
        found = finished(Shell(slow.url), "--json", "bench", *quick).json
    assert found["operations"] >= 1
    assert found["p50_ms"] > 0
