import pytest

import ritornello


@pytest.fixture
def app() -> ritornello.App:
    return ritornello.App(errors="message")
