"""The server of `App(folder=...)`. Clients start it: see `ritornello.core.folder`."""
