"""Tells the project's app when a test uses the cluster of the settings.

Django gives a test its own database, so the workers of that cluster would work on other rows.
"""

import os

from ritornello.django.internals import is_testing
from ritornello.functions.log import kit_urls
from ritornello.sessions.client import DEFAULT_URL
from ritornello.sync import App
from ritornello.transport.nodes import node_urls


def watch_tests(app: App) -> None:
    """Call this when Django starts. If a test names another cluster later, that is its own."""
    configured = app._parts.urls or os.environ.get("RITORNELLO_URL") or DEFAULT_URL

    def is_real_in_test() -> bool:
        if not is_testing():
            return False
        used = {*app._parts.addresses.split(",")}
        try:
            return used == {*node_urls(configured)} and not used <= kit_urls
        except ValueError:  # the configured URL is invalid, so the test has replaced it
            return False

    app._parts.is_real_in_test = is_real_in_test
