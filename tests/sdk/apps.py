"""Closes the connections of an app, which otherwise stay open until the program ends."""

from ritornello.sessions.bridge import run


def connections_of(app):
    """A client whose `close` or `with` block disconnects the app, unlike that of `app.client()`."""
    return run(app.sync._opened())
