"""The front end of a node: consumers, HTTP, WebSocket, settings, and the server's entry point.

Its packages form layers, and import only from lower ones: see "The front end" in docs/design.md.
"""
