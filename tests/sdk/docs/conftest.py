import pytest


@pytest.fixture(autouse=True)
def _strict(pytestconfig, monkeypatch):
    """The manual's functions must get no warning from the guard."""
    monkeypatch.setattr(pytestconfig.option, "ritornello_strict", True)
