"""The public keys of an OIDC provider. One task fetches them, so requests only read a dict."""

import asyncio
import contextlib
import ssl
import time
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp
import jwt
import msgspec

from ritornello_api.settings.addresses import is_protected
from ritornello_cluster.error_text import reason_of
from ritornello_state.limits import MIB

REFRESH_S = 300.0  # a key that the provider has withdrawn works for this long
RETRY_S = 10.0
# The minimum time between fetches. Anybody can cause a fetch, with a token that names an unknown
# key.
PAUSE_S = 1.0
TIMEOUT_S = 5.0
OUTAGE_MAX_S = 24 * 3600.0  # keys that the provider has not confirmed for this long are dropped


class _Discovery(msgspec.Struct):
    issuer: str
    jwks_uri: str


class _KeySet(msgspec.Struct):
    keys: list[Any]


class Provider:
    """An OIDC provider. The constructor blocks, but does not use the network."""

    def __init__(self, issuer: str, authority_file: Path | None) -> None:
        self.issuer = issuer
        self.keys: dict[str | None, list[Any]] = {}  # by key id; the entry None has all keys
        self.problem = ""  # why the last fetch failed
        self._context = ssl.create_default_context(cafile=authority_file)
        if authority_file is not None:  # accept the CAs that `openssl req -x509` makes
            self._context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            self._context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # accept intermediate CAs
        self._fetched_s = time.monotonic()
        self._is_wanted = asyncio.Event()
        self._next_fetch = asyncio.Event()

    async def refresh(self) -> None:
        """Wait for the end of a fetch that begins after this call."""
        self._is_wanted.set()
        await self._next_fetch.wait()

    async def run(self) -> None:
        """Keep the keys up to date, until the task is cancelled."""
        while True:
            self._is_wanted.clear()
            done, self._next_fetch = self._next_fetch, asyncio.Event()
            await self._update()
            done.set()
            await asyncio.sleep(PAUSE_S)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RETRY_S if self.problem else REFRESH_S):
                    await self._is_wanted.wait()

    async def _update(self) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_S), aiohttp.ClientSession(trust_env=True) as client:
                self.keys = await self._fetch(client)
        except Exception as error:  # noqa: BLE001 - no answer of the provider may end the task
            self.problem = reason_of(error)
            if time.monotonic() > self._fetched_s + OUTAGE_MAX_S:
                self.keys = {}
        else:
            self.problem = ""
            self._fetched_s = time.monotonic()

    async def _fetch(self, client: aiohttp.ClientSession) -> dict[str | None, list[Any]]:
        base = self.issuer.rstrip("/")
        document = await self._get(client, f"{base}/.well-known/openid-configuration")
        discovery = msgspec.json.decode(document, type=_Discovery)
        if discovery.issuer.rstrip("/") != base:
            raise ValueError(f"it calls itself {discovery.issuer!a}; use that as login.issuer")
        self.issuer = discovery.issuer  # tokens have exactly this form

        document = await self._get(client, discovery.jwks_uri)
        published = msgspec.json.decode(document, type=_KeySet).keys
        for fields in published:
            if isinstance(fields, dict) and fields.get("crv") == "Ed448":
                fields["alg"] = "EdDSA"  # PyJWT derives this only for Ed25519

        web_keys = jwt.PyJWKSet(published).keys
        keys: dict[str | None, list[Any]] = {}
        for web_key in web_keys:
            if web_key.public_key_use in {None, "sig"}:
                for key_id in {web_key.key_id, None}:  # ids may repeat, and a token may name none
                    keys.setdefault(key_id, []).append(web_key.key)
        return keys

    async def _get(self, client: aiohttp.ClientSession, url: str) -> str:
        if not is_protected(url):
            raise ValueError(f"{url!a} does not use https")
        async with client.get(url, ssl=self._context, allow_redirects=False) as response:
            if response.status != HTTPStatus.OK:
                raise ValueError(f"{url!a} responded with {response.status}")
            body = b""
            async for piece in response.content.iter_any():
                body += piece
                if len(body) > MIB:
                    raise ValueError(f"{url!a} sent more than 1 MiB")
            return body.decode()
