import resource
from collections.abc import Iterator
from unittest.mock import patch

import pytest

from ritornello_api.process.descriptors import KEPT, connections_of, raise_limit


@pytest.fixture(autouse=True)
def limits() -> Iterator[tuple[int, int]]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield before
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_clients_get_the_descriptors_that_the_node_does_not_need(
    limits: tuple[int, int], caplog: pytest.LogCaptureFixture
) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    assert connections_of(100) == 100
    assert not caplog.text
    assert connections_of(10_000) == 1024 - KEPT
    assert f"{1024 - KEPT} clients can connect at once, not 10000" in caplog.text


def test_the_limit_is_raised_as_far_as_it_goes(limits: tuple[int, int]) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    raise_limit()
    assert resource.getrlimit(resource.RLIMIT_NOFILE) == (limits[1], limits[1])


@pytest.mark.parametrize(
    ("before", "after"), [(256, 10_240), (20_000, 20_000), (resource.RLIM_INFINITY, 10_240)]
)
def test_the_limit_is_never_infinite(before: int, after: int) -> None:
    """macOS would accept that, and still have a limit."""
    with (
        patch("resource.getrlimit", return_value=(before, resource.RLIM_INFINITY)),
        patch("resource.setrlimit") as setrlimit,
    ):
        raise_limit()
    setrlimit.assert_called_once_with(resource.RLIMIT_NOFILE, (after, resource.RLIM_INFINITY))
