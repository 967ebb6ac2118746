"""A fixture for tests that end each step of the activity themselves."""

import pytest

from ritornello_api.telemetry import activity


@pytest.fixture(autouse=True)
def no_automatic_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(self: activity.Activity) -> None:
        self.begin()

    monkeypatch.setattr(activity.Activity, "run", run)
