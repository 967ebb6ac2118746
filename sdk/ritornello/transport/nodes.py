"""The addresses of the nodes, and which one to try next."""

import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from random import Random
from urllib.parse import SplitResult, unquote, urlsplit

from ritornello.transport.cluster_pinning import PinnedCluster

_SCHEMES = {"http": "http", "https": "https", "ws": "http", "wss": "https"}


def folder_url(folder: str | os.PathLike[str], *others: object) -> str:
    """The address of a folder. `others` are the arguments for a cluster. Raises ValueError."""
    if any(argument is not None for argument in others):
        raise ValueError("a folder has its own server: name no URL, token or TLS with it")
    if sys.platform == "win32":
        raise ValueError(
            "a folder needs Linux or macOS: on Windows, run this program in WSL, or name the URL "
            "of a server"
        )
    if not os.fspath(folder).strip() or "://" in os.fspath(folder):
        raise ValueError(f"{folder!r} is not the path of a folder, such as 'data'")
    return Path(folder).expanduser().resolve().as_uri()


def folder_of(url: str) -> Path | None:
    """The folder that an address names, if any."""
    if not url.startswith("file:///"):
        return None
    return Path(unquote(url.removeprefix("file://"), errors="surrogateescape"))


def http_url(url: str) -> str:
    """The URL for requests. For a folder, the connector ignores its host."""
    return "http://localhost" if url.startswith("file:") else url


def node_urls(addresses: str | Iterable[str]) -> tuple[str, ...]:
    """Check the addresses of nodes, and return them as HTTP URLs. Raises ValueError.

    `addresses` is a list of addresses, or a text with commas between them. The default scheme is
    `http`. The address of a folder, `file:///path`, keeps its scheme.
    """
    parts = addresses.split(",") if isinstance(addresses, str) else list(addresses)
    urls: dict[str, None] = {}
    for part in parts:
        text = part.strip().rstrip("/")
        if not text:
            continue

        # A folder has its own server, so `folder_url` refuses any further address.
        if folder := folder_of(text):
            return (
                folder_url(folder, *(other for other in parts if other.strip() and other != part)),
            )

        url = urlsplit(text if "://" in text else f"http://{text}")
        scheme = _SCHEMES.get(url.scheme)
        is_plain = scheme is not None and url.hostname and not url.query and not url.fragment
        if not is_plain or url.netloc.endswith(":") or not _is_sound(url):
            # The error must not show a password or token.
            redacted = re.sub(r"[^/@]+(?=@)|(?<=token=)[^&]+", "***", part)
            raise ValueError(f"{redacted!r} is not a valid address, such as http://127.0.0.1:7601")
        if url.username is not None:
            raise ValueError("an address must not contain a user or password; use a token instead")
        urls[f"{scheme}://{url.netloc}{url.path}"] = None

    if not urls:
        raise ValueError("name at least one node, such as http://127.0.0.1:7601")
    return tuple(urls)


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

    def __init__(self, urls: tuple[str, ...], random: Random, pinning: PinnedCluster) -> None:
        self.urls = urls
        self.pinning = pinning
        self.order = list(urls)
        random.shuffle(self.order)

    @property
    def first(self) -> str:
        return next(url for url in self.order if not self.pinning.excludes(url))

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
