"""All of the server's uses of aiohttp's private members. Read this for each new version of aiohttp.

Each is needed for correctness. aiohttp drops the requests of a client that has half-closed its
connection, and its low-level server has no public way to add headers to all responses.
"""

from aiohttp import web


class RequestWithHook(web.BaseRequest):
    """A request that can add headers to its response, also to a stream or a WebSocket."""

    def add_headers(self, response: web.StreamResponse) -> None:
        """Called just before the headers are sent."""

    async def _prepare_hook(self, response: web.StreamResponse) -> None:
        self.add_headers(response)


class InspectableProtocol(web.RequestHandler):
    """A connection that shows the state of its requests."""

    __slots__ = ()

    @property
    def has_queued_requests(self) -> bool:
        return bool(self._messages)

    @property
    def is_handling_request(self) -> bool:
        return self._waiter is None and self._request_count > 0

    @property
    def is_reading_body(self) -> bool:
        request = self._current_request
        return request is not None and not request.content.is_eof()

    @property
    def is_upgraded(self) -> bool:
        return self._upgraded
