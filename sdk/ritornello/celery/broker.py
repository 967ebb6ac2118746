"""What a broker URL names: a cluster, and the prefix of its themes."""

import hashlib
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from kombu import Connection
from kombu.exceptions import OperationalError
from kombu.utils.url import parse_url

from ritornello.common.internal_themes import CELERY_BINDINGS, CELERY_NOTICES
from ritornello.limits import Options
from ritornello.sessions.client import token_in
from ritornello.sessions.sync_client import Client

PORT = 7601
HOST = "127.0.0.1"

# A prefix has no dots, so that the themes of two prefixes never overlap.
_PREFIX = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,29}")
_PLAIN_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,59}")  # our own themes begin with _
_TLS_FILES = ("ca_certs", "certfile", "keyfile")
_OPTIONS = Options(backoff_max_s=1.0)  # Celery waits only 4 s for a connection

_Tls = tuple[str | None, ...] | None


@dataclass(frozen=True)
class Broker:
    urls: tuple[str, ...]
    token: str | None = field(repr=False)
    tls: _Tls
    prefix: str

    @property
    def client(self) -> Client:
        return _client(self.urls, self.token, self.tls)

    @property
    def bindings_theme(self) -> str:
        return f"{self.prefix}{CELERY_BINDINGS}"

    def queue_theme(self, queue: str) -> str:
        return f"{self.prefix}.{_escape(queue)}"

    def notices_theme(self, exchange: str) -> str:
        return f"{self.prefix}{CELERY_NOTICES}{_escape(exchange)}"

    def is_queue_theme(self, theme: str) -> bool:
        prefix, _, name = theme.partition(".")
        return prefix == self.prefix and not name.startswith("_")


@cache
def _client(urls: tuple[str, ...], token: str | None, tls: _Tls) -> Client:
    """The client that all connections of a process share. A client costs a thread and a socket."""
    context = None
    if tls is not None:
        authority, certificate, key = tls
        try:
            context = ssl.create_default_context(cafile=authority)
            if certificate:
                context.load_cert_chain(certificate, key)
        except OSError as error:
            raise OperationalError(f"cannot read a file of broker_use_ssl: {error}") from error
        if authority:  # accept the same authorities as `ritornello --ca-file`
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return Client(urls, token=token, tls=context, options=_OPTIONS)


def _escape(name: str) -> str:
    """Make a name valid for a theme. Never change this: queued tasks would be left behind."""
    if _PLAIN_NAME.fullmatch(name):
        return name
    readable = re.sub(r"[^A-Za-z0-9.]", "-", name)[:47]
    return f"{readable}-{hashlib.sha256(name.encode()).hexdigest()[:12]}"


def broker_of(connection: Connection, *, is_secure: bool) -> Broker:
    """Read all URLs of a connection. The client changes nodes by itself, so kombu need not."""
    nodes = [_parse_node(url) for url in connection.alt if url.strip()]
    current = connection.info()
    sources = [current, *nodes]
    token = _common_value("tokens", [source["password"] or source["userid"] for source in sources])

    prefix = _common_value("paths", [_path(source) for source in sources]) or "celery"
    if not _PREFIX.fullmatch(prefix):
        raise OperationalError(
            f"the path of the broker's URL is {prefix!r}, but must be a name such as /shop: up to "
            "30 letters, digits, _ and -, with a letter first"
        )
    if any(_path(node) for node in nodes) and not _path(nodes[0]):
        # kombu shares connections by their first URL, so two apps could get the same path.
        raise OperationalError("put the path into the first of the broker's URLs")

    settings = next((source["ssl"] for source in sources if source.get("ssl")), None)
    is_secure |= bool(settings) or any(node["transport"] == "ritornellos" for node in nodes)
    scheme = "https" if is_secure else "http"
    urls = tuple(_url(scheme, node) for node in nodes or [current])
    return Broker(
        urls=urls,
        token=token_in(token, "the broker's URL") if token else None,
        tls=_tls_files(settings) if isinstance(settings, Mapping) else None,
        prefix=prefix,
    )


def _parse_node(url: str) -> dict[str, Any]:
    url = url.strip()
    node: dict[str, Any] = parse_url(url if "://" in url else f"ritornello://{url}")
    if node["transport"] not in {"ritornello", "ritornellos"}:
        raise OperationalError(
            f"one of the broker's URLs has {node['transport']}://, but all must be nodes of one "
            "Ritornello cluster"
        )
    return node


def _path(node: Mapping[str, Any]) -> str:
    return str(node["virtual_host"] or "").strip("/ ")


def _common_value(noun: str, values: list[str | None]) -> str:
    """The value that all URLs agree on, or an empty text if none has a value."""
    distinct = {value.strip() for value in values if value} - {""}
    if len(distinct) > 1:
        raise OperationalError(f"the broker's URLs have different {noun}: keep only the first")
    return distinct.pop() if distinct else ""


def _url(scheme: str, node: Mapping[str, Any]) -> str:
    host = node["hostname"] or HOST
    if ":" in host:
        host = f"[{host}]"
    return f"{scheme}://{host}:{node['port'] or PORT}"


def _tls_files(use_ssl: Mapping[str, Any]) -> _Tls:
    """Read `broker_use_ssl`, with the names that it has for RabbitMQ or for Redis."""
    settings = {name.removeprefix("ssl_"): value for name, value in use_ssl.items()}
    if settings.pop("cert_reqs", "required") not in {ssl.CERT_REQUIRED, "required"}:
        raise OperationalError(
            "Ritornello always checks the server's certificate: remove cert_reqs from "
            "broker_use_ssl, and name your authority in ca_certs"
        )
    if unknown := sorted(settings.keys() - _TLS_FILES):
        raise OperationalError(
            f"broker_use_ssl has {unknown[0]}, but Ritornello knows only {', '.join(_TLS_FILES)}"
        )
    return tuple(settings.get(name) for name in _TLS_FILES)
