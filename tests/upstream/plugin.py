"""The pytest plugin for the tests of Celery and kombu."""

import pytest

pytest_plugins = ["tests.compatibility.plugin"]  # selects the tests, and notes their results


def pytest_itemcollected(item: pytest.Item) -> None:
    # Most have this limit already. One has 20 s, of which it sleeps the most.
    item.add_marker(pytest.mark.timeout(300), append=False)
