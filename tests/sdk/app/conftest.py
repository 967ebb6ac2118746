"""The kinds of work that each test runs with."""

import pytest

from tests.sdk.app.kinds import KINDS


@pytest.fixture(params=KINDS, ids=str)
def kind(request):
    return request.param
