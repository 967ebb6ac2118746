"""The server of `App(folder=...)`. Clients start it: see `ritornello.transport.folder`."""
