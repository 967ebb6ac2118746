"""A real OIDC provider on this machine: Glewlwyd, as Debian installs it."""

import asyncio
import os
import sqlite3
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

from aiohttp import ClientSession, CookieJar
from cryptography.hazmat.primitives import serialization as pem
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.api.servers import READY_S

SECRET = "only-for-tests-only-for-tests-12"  # noqa: S105 - of servers that live for one test
SCOPES = ["openid", "email", "groups"]
_SCHEMA = Path("/usr/share/dbconfig-common/data/glewlwyd/install/sqlite3")
_CONFIG = """
port={port}
bind_address="127.0.0.1"
external_url="http://127.0.0.1:{port}"
login_url="login.html"
static_files_path="{folder}/pages/"
static_files_mime_types=({{extension=".html"; mime_type="text/html"}})
api_prefix="api"
log_mode="console"
log_level="WARNING"
cookie_secure=0
hash_algorithm="SHA512"
user_module_path="/usr/lib/glewlwyd/user"
client_module_path="/usr/lib/glewlwyd/client"
user_auth_scheme_module_path="/usr/lib/glewlwyd/scheme"
plugin_module_path="/usr/lib/glewlwyd/plugin"
database={{type="sqlite3"; path="{folder}/users.db"}}
"""


@asynccontextmanager
async def listening(port, *command, **variables):
    """Run a program, and wait until it listens."""
    environment = {"PATH": os.environ["PATH"] + ":/usr/sbin", **variables}
    process = await asyncio.create_subprocess_exec(*command, env=environment)
    try:
        async with asyncio.timeout(READY_S):
            while True:
                assert process.returncode is None
                with suppress(ConnectionError):
                    (await asyncio.open_connection("127.0.0.1", port))[1].close()
                    break
                await asyncio.sleep(0.05)
        yield
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


class Glewlwyd:
    def __init__(self, admin, url):
        self._admin, self.api, self.issuer = admin, f"{url}/api", f"{url}/api/oidc"

    async def _ask(self, method, path, body=None):
        async with self._admin.request(method, f"{self.api}/{path}", json=body) as answer:
            assert answer.ok, (path, await answer.text())
            return await answer.json(content_type=None)

    async def set_up(self, redirect_url):
        # The administrator of each new database.
        await self._ask("POST", "auth", {"username": "admin", "password": "password"})
        users = await self._ask("GET", "mod/user/database")
        users["parameters"]["data-format"]["groups"] = dict.fromkeys(
            ("multiple", "read", "write"), True
        )
        await self._ask("PUT", "mod/user/database", users)
        await self._ask("PUT", "mod/user/database/reset")
        for name in SCOPES[1:]:
            await self._ask("POST", "scope", {"name": name, "password_required": True})
        await self._ask("POST", "mod/plugin", self._plugin())
        client = {
            "client_id": "ritornello",
            "confidential": True,
            "password": SECRET,
            "redirect_uri": [redirect_url],
            "authorization_type": ["code", "refresh_token"],
            "token_endpoint_auth_method": ["client_secret_basic", "client_secret_post"],
            "scope": [],
        }
        await self._ask("POST", "client", client)

    async def add_user(self, name, *groups):
        user = {"username": name, "password": SECRET, "email": f"{name}@example.org"}
        await self._ask("POST", "user", {**user, "scope": SCOPES, "groups": groups})

    async def rotate(self):
        await self._ask("PUT", "mod/plugin/oidc", self._plugin())
        await self._ask("PUT", "mod/plugin/oidc/reset")

    def _plugin(self):
        """The settings for OIDC, with a new key."""
        key = rsa.generate_private_key(65537, 2048)
        private = key.private_bytes(pem.Encoding.PEM, pem.PrivateFormat.PKCS8, pem.NoEncryption())
        public = key.public_key().public_bytes(
            pem.Encoding.PEM, pem.PublicFormat.SubjectPublicKeyInfo
        )
        parameters = {
            "iss": self.issuer,
            "jwt-type": "rsa",
            "jwt-key-size": "256",
            "key": private.decode(),
            "cert": public.decode(),
            "jwks-show": True,
            "access-token-duration": 600,
            "refresh-token-duration": 3600,
            "auth-type-code-enabled": True,
            "auth-type-refresh-enabled": True,
            "pkce-allowed": True,
            "allowed-scope": SCOPES,
            "email-claim": "mandatory",
            # Entra ID can put the groups into the access token too.
            "additional-parameters": [{"user-parameter": "groups", "token-parameter": "groups"}],
            "claims": [{"name": "groups", "user-property": "groups", "mandatory": True}],
        }
        return {"module": "oidc", "name": "oidc", "display_name": "OIDC", "parameters": parameters}


@asynccontextmanager
async def glewlwyd(folder, port, redirect_url):
    async with (
        listening(port, "glewlwyd", "-c", _write_files(folder, port)),
        ClientSession(cookie_jar=CookieJar(unsafe=True, quote_cookie=False)) as admin,
    ):
        provider = Glewlwyd(admin, f"http://127.0.0.1:{port}")
        await provider.set_up(redirect_url)
        yield provider


def _write_files(folder, port):
    with closing(sqlite3.connect(folder / "users.db")) as database:
        database.executescript(_SCHEMA.read_text())
    (folder / "pages").mkdir()
    (folder / "pages/login.html").write_text("Tests sign in through the API.")
    config = folder / "glewlwyd.conf"
    config.write_text(_CONFIG.format(port=port, folder=folder))
    return config
