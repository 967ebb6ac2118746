"""The benchmark on a slow cluster."""

import json

import pytest

from ritornello.testing import LocalServer
from tests.sdk.cli.commands import LONG_S, Shell

pytestmark = pytest.mark.live


def test_at_least_one_operation_is_measured() -> None:
    quick = ("--sessions", 1, "--seconds", 0.1, "--warm-up", 0)
    with (
        LocalServer() as slow,
        slow.faults.delay(0.5, of="new"),
        Shell(slow.url).begin("--json", "bench", *quick) as process,
    ):
        output, _ = process.communicate(timeout=LONG_S)
    found = json.loads(output)
    assert found["operations"] >= 1
    assert found["p50_ms"] > 0
