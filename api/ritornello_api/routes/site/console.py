"""Serves the console, a web page, from the files in `ritornello_api/console`.

The console is a client like any other, and uses only the public API. So its files contain no
secrets, and need no token. The Content-Security-Policy prevents browsers from running other scripts
or contacting other hosts, whatever text users have stored.
"""

from functools import cache
from hashlib import blake2b
from pathlib import Path

from aiohttp import web

from ritornello_api.http.calls import Call
from ritornello_api.http.responses import Answer
from ritornello_api.schemas.problems import refusal

_FOLDER = Path(__file__).parents[2] / "console"
_PAGE = "index.html"

_TYPES = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}
PAGE_TYPES = (_TYPES[".html"],)
FILE_TYPES = tuple(media for media in _TYPES.values() if media not in PAGE_TYPES)

_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS = {
    "Cache-Control": "no-cache",  # browsers check each time whether their copy is up to date
    "Content-Security-Policy": _POLICY,
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


async def page(call: Call) -> web.Response:
    """Open the console, a web UI for monitoring the cluster."""
    return _answer(call, _PAGE)


async def file(call: Call) -> web.Response:
    """Get one of the console's static files."""
    return _answer(call, f"{call.parameters['folder']}/{call.parameters['file']}")


def _answer(call: Call, path: str) -> web.Response:
    console_file = files().get(path)
    if console_file is None:
        raise refusal("not_found", "the console has no such file")
    tag, headers, body = console_file
    cached_tags = call.request.headers.get("If-None-Match", "")
    if tag in cached_tags:
        return web.Response(status=304, headers=headers)
    return Answer(body=body, headers=headers)


@cache
def files() -> dict[str, tuple[str, dict[str, str], bytes]]:
    """The ETag, headers and content of each file, by path. The first call blocks."""
    by_path = {}
    for path in _FOLDER.rglob("*"):
        media = _TYPES.get(path.suffix)
        if media is not None:
            body = path.read_bytes()
            tag = f'"{blake2b(body, digest_size=12).hexdigest()}"'
            headers = {**_HEADERS, "Content-Type": f"{media}; charset=utf-8", "ETag": tag}
            by_path[path.relative_to(_FOLDER).as_posix()] = tag, headers, body
    return by_path
