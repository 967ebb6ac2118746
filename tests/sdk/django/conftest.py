import pytest

from tests.sdk.django.projects import in_this_process, sqlite


@pytest.fixture
def shop(tmp_path):
    """The project in this process, with a new SQLite file: `shop.app`, `.durable` and `.Entry`."""
    with in_this_process(default=sqlite(tmp_path / "shop.db")) as found:
        yield found
