"""The HTTP routes. Each subject has a package with its handlers, and a `table` that declares them.

To add a route, write a handler, and add a row to the table beside it. In the OpenAPI document, the
first line of the handler's docstring becomes the summary, and the rest becomes the description.
Most fields of a row only describe the route in that document. The server itself uses method, path,
name, handler, scope and `run_in`, and checks `Accept` against the media types.
"""
