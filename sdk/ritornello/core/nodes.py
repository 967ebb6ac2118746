"""The addresses of the nodes, and which one to try next."""

import random
from collections.abc import Iterable
from urllib.parse import SplitResult, urlsplit

_SCHEMES = {"http": "http", "https": "https", "ws": "http", "wss": "https"}


def node_urls(given: str | Iterable[str]) -> tuple[str, ...]:
    """Check the addresses of nodes, and return them as HTTP URLs. Raises ValueError.

    `given` is a list of addresses, or a text with commas between them. The default scheme is
    `http`.
    """
    parts = given.split(",") if isinstance(given, str) else list(given)
    found: dict[str, None] = {}
    for part in parts:
        text = part.strip().rstrip("/")
        if not text:
            continue
        url = urlsplit(text if "://" in text else f"http://{text}")
        scheme = _SCHEMES.get(url.scheme)
        is_plain = scheme is not None and url.hostname and not url.query and not url.fragment
        if not is_plain or url.netloc.endswith(":") or not _is_sound(url):
            raise ValueError(f"{part!r} is not a valid address, such as http://127.0.0.1:7601")
        if url.username is not None:
            raise ValueError("an address must not contain a user or password; use a token instead")
        found[f"{scheme}://{url.netloc}{url.path}"] = None
    if not found:
        raise ValueError("name at least one node, such as http://127.0.0.1:7601")
    return tuple(found)


def _is_sound(url: SplitResult) -> bool:
    """Whether the port and the host name are valid."""
    try:
        (url.hostname or "").encode("idna")
        port = url.port
    except ValueError:  # includes UnicodeError
        return False
    return port != 0


class Nodes:
    """The nodes, in the order in which to try them."""

    def __init__(self, urls: tuple[str, ...], chance: random.Random) -> None:
        self.urls = urls
        self.order = list(urls)
        chance.shuffle(self.order)

    @property
    def first(self) -> str:
        return self.order[0]

    def avoid(self, url: str) -> None:
        """Try all other nodes before this one."""
        if url in self.order:
            self.order.remove(url)
            self.order.append(url)

    def favour(self, url: str) -> None:
        """Try this node before all others."""
        if url in self.order:
            self.order.remove(url)
            self.order.insert(0, url)
