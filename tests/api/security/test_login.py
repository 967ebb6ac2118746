"""The login, with a provider that can misbehave. `tests/browser/test_login.py` has a real one."""

import asyncio
import logging
import random
import ssl
import sys
import time
from contextlib import asynccontextmanager
from dataclasses import replace

import jwt
import pytest
import trustme
from aiohttp import ClientSession, WSServerHandshakeError, web
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa

from ritornello_api.login import provider
from ritornello_api.security import new_token
from ritornello_api.settings import build, read_sources
from ritornello_api.settings.table import LoginSettings
from tests.api.commands.disks import run
from tests.api.http.client import client
from tests.api.security.files import entry, swap
from tests.api.servers import HTTP, READY_S, one_node, running, with_tokens

pytestmark = pytest.mark.live


PROGRAM = new_token()
SOCKET = "/v1/operate"
GROUPS = {
    "platform": ("admin", None),
    "staff": ("read", None),
    "shipping": ("operate", [1]),
    "billing": ("operate", [2, 3]),
    "audit": ("read", [4]),
    "shop": ("enqueue", [4, 5]),
}
FILE = entry(PROGRAM, "worker") + "".join(
    f'[[groups]]\nname = "{name}"\nscopes = ["{scope}"]\n' + f"themes = {themes}\n" * bool(themes)
    for name, (scope, themes) in GROUPS.items()
)
NEW_KEY = {
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
    "PS256": lambda: rsa.generate_private_key(65537, 2048),
}


def signed(claims, key, algorithm, headers=None):
    web_key = jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True)
    return jwt.encode(claims, jwt.PyJWK(web_key, algorithm), algorithm, headers)


class Issuer:
    def __init__(self):
        self.url, self.fetches, self.discovery = "", 0, {}
        self.key_fields = {}  # added to the current key when it is published
        self.is_up = asyncio.Event()
        self.is_up.set()
        self.rotate("first")
        self.others = [(one, NEW_KEY[one]()) for one in ("EdDSA", "ES256")]  # with the same id

    def rotate(self, key_id, algorithm="ES256"):
        self.key_id, self.algorithm, self.key = key_id, algorithm, NEW_KEY[algorithm]()

    def token(self, **changes):
        claims = {"iss": self.url, "aud": "ritornello", "sub": "u-1", "exp": time.time() + 600}
        claims |= {"email": "zoë@example.org", "groups": ["platform"], **changes}
        claims = {name: one for name, one in claims.items() if one is not None}
        headers = {"kid": self.key_id} if self.key_id else {}
        return signed(claims, self.key, self.algorithm, headers)

    async def serve(self, request):
        await self.is_up.wait()
        if request.path == "/.well-known/openid-configuration":
            found = {"issuer": self.url, "jwks_uri": f"{self.url}keys"}
            return web.json_response(found | self.discovery)
        self.fetches += 1
        keys = [
            jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)
            | {"kid": self.key_id}
            for algorithm, key in (*self.others, (self.algorithm, self.key))
        ]
        keys[-1] |= self.key_fields
        return web.json_response({"keys": [{"kty": "unknown"}, {"kty": "RSA", "n": 1}, 7, *keys]})


@pytest.fixture
async def issuer(aiohttp_raw_server, tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(provider, "PAUSE_S", 0.02)
    monkeypatch.setattr(provider, "RETRY_S", 0.02)
    authority, context = trustme.CA().create_child_ca(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    found = Issuer()
    found.url = str((await aiohttp_raw_server(found.serve, ssl=context)).make_url("/"))
    yield found
    found.is_up.set()


@asynccontextmanager
async def started(issuer, folder, **changes):
    http = replace(HTTP, ping_ms=300, cors_origins=("*", "https://ours.example.org"))
    login = LoginSettings(
        issuer.url.rstrip("/"), ("ritornello",), "X-Login", authority_file=folder / "ca.pem"
    )
    settings = one_node(folder, http=with_tokens(http, folder, FILE))
    async with running([replace(settings, login=replace(login, **changes))]) as [found]:
        yield found


@pytest.fixture
async def node(issuer, tmp_path):
    async with started(issuer, tmp_path) as found:
        assert (await me(found, issuer.token())).status == 200
        yield found


async def me(node, token):
    async with client(node, token=token) as caller:
        return await caller.get("/v1/me")


async def until_status(node, token, status):
    async with client(node, token=token) as caller:
        await caller.get_until("/v1/me", lambda one: one.status == status)


async def warnings(node):
    async with client(node, token=PROGRAM) as caller:
        return str((await caller.get("/v1/cluster")).json["warnings"])


async def test_invalid_tokens_are_refused_with_the_reason(node, issuer):
    now, stranger = time.time(), Issuer()
    claims = jwt.decode(issuer.token(), options={"verify_signature": False})
    cases = [
        (issuer.token(iss=issuer.url[:-2]), "another provider"),
        (issuer.token(aud=["wiki", "ritornello-2"]), "another application"),
        (issuer.token(exp=now - 1), "expired"),
        (issuer.token(exp=float("inf")), "invalid"),
        (issuer.token(nbf=now + 500), "not valid yet"),
        (issuer.token(iat=now + 500), "not valid yet"),
        *((issuer.token(**{one: None}), "lacks") for one in ("iss", "aud", "sub", "exp")),
        (issuer.token(email=None, sub="worker"), "no usable name"),
        (stranger.token(**claims), "wrong signature"),
        (jwt.encode(claims, None, "none"), "algorithm"),
        (signed(claims, "s" * 32, "HS256"), "algorithm"),
        (signed(claims, NEW_KEY["EdDSA"](), "EdDSA"), "the token"),
        *((one, "invalid") for one in (".", "é.é.é", "W10.W10.", "W1tb" * 1900 + "..")),
    ]
    for token, reason in cases:
        answer = await me(node, token)
        assert answer.problem == (401, "unauthenticated")
        assert reason in answer.json["detail"]
    assert (await me(node, issuer.token(iat=now + 30, aud=["wiki", "ritornello"]))).status == 200


async def test_a_person_without_access_learns_their_groups(node, issuer):
    for claims, reason in [
        ({"groups": ["/platform", "Büro"]}, "which has 2: '/platform', 'Büro'"),  # of Keycloak
        ({"groups": list(map(str, range(200)))}, "'19', …"),
        ({"groups": None}, "which is missing or empty"),
        ({"groups": None, "_claim_names": {"groups": "src1"}}, "too many groups"),  # of Entra ID
        ({"groups": None, "hasgroups": True}, "too many groups"),
    ]:
        answer = await me(node, issuer.token(**claims))
        assert answer.status == 403
        assert reason in answer.json["detail"]


async def test_nobody_gets_a_right_that_none_of_their_groups_has(node, issuer):
    dice = random.Random(1)
    async with client(node) as caller:
        for _ in range(80):
            groups = dice.sample([*GROUPS, "Platform", "worker"], dice.randint(0, 3))
            theme = dice.randint(1, 5)
            rights = [GROUPS[group] for group in groups if group in GROUPS]
            is_allowed = any(
                scope in {"operate", "admin"} and theme in (themes or [theme])
                for scope, themes in rights
            )
            headers = {"X-Login": dice.choice(["", "Bearer "]) + issuer.token(groups=groups)}
            answer = await caller.post(f"/v1/themes/{theme}/sessions?hold=true", headers=headers)
            assert answer.status == (201 if is_allowed else 403), (groups, theme)


async def test_a_group_adds_enqueue_only_if_it_covers_the_persons_themes(node, issuer):
    for groups, theme, may_enqueue, may_read in [
        (["shop"], 5, True, False),
        (["shop"], 1, False, False),
        (["audit"], 4, False, True),
        (["shop", "audit"], 4, True, True),
        (["shop", "staff"], 1, False, True),
    ]:
        async with client(node, token=issuer.token(groups=groups)) as caller:
            created = await caller.post(f"/v1/themes/{theme}/sessions?repeat_after=0")
            listed = await caller.get(f"/v1/themes/{theme}/sessions")
        assert (created.status == 201, listed.status == 200) == (may_enqueue, may_read), groups


async def test_a_person_has_a_name_of_their_own(node, issuer, caplog):
    for claims in ({"email": "worker"}, {"email": "a\nb"}, {"email": 7}, {"email_verified": False}):
        assert (await me(node, issuer.token(**claims))).json["name"] == "u-1"
    caplog.set_level(logging.INFO, "ritornello_api.audit")
    async with client(node, token=issuer.token()) as caller:
        await caller.post("/v1/cluster/backups")
        assert [one.who for one in caplog.records if hasattr(one, "who")] == ["zoë@example.org"]
        assert (await caller.post("/v1/ticket")).status == 403


async def test_programs_keep_their_tokens_and_tickets(node, issuer):
    async with client(node, headers={"X-Login": issuer.token()}) as caller:
        made = await caller.post("/v1/ticket", headers={"Authorization": f"Bearer {PROGRAM}"})
        assert (await caller.get(f"/v1/me?ticket={made.json['ticket']}")).json["name"] == "worker"


async def test_other_claims_can_be_chosen(issuer, tmp_path):
    async with started(issuer, tmp_path, name_claim="a.b", groups_claim="realm.roles") as node:
        found = (await me(node, issuer.token(realm={"roles": "staff"}, **{"a.b": "Zoë"}))).json
    assert (found["name"], found["scope"]) == ("Zoë", "read")


@pytest.mark.parametrize("header", ["Authorization", "X-Login"])
async def test_foreign_pages_change_nothing(node, issuer, header):
    async with ClientSession(node.url, headers={header: f"Bearer {issuer.token()}"}) as http:
        for origin in (node.url, "https://ours.example.org"):
            assert (
                await http.post("/v1/themes/1/sessions?hold=true", headers={"Origin": origin})
            ).ok
        for origin in ("null", "https://other.example.org"):
            answer = await http.post("/v1/themes/1/sessions?hold=true", headers={"Origin": origin})
            assert answer.status == 403
            with pytest.raises(WSServerHandshakeError, match="403,"):
                await http.ws_connect(SOCKET, origin=origin)


async def test_a_new_key_works_at_once_and_a_withdrawn_one_ends(node, issuer):
    for algorithm in NEW_KEY:
        old = issuer.token()
        issuer.rotate(algorithm, algorithm)
        assert (await me(node, issuer.token())).status == 200
        assert (await me(node, old)).status == 401
    for other in issuer.others:
        issuer.algorithm, issuer.key = other
        assert (await me(node, issuer.token())).status == 200
    issuer.key_id = None
    assert (await me(node, issuer.token())).status == 200


async def test_a_token_can_use_another_algorithm_than_its_key_names(node, issuer):
    issuer.key_fields = {"alg": "RS256"}
    issuer.rotate("second", "PS256")
    assert (await me(node, issuer.token())).status == 200


async def test_an_ed448_key_needs_no_algorithm(node, issuer):
    issuer.key_id, issuer.algorithm = "second", "EdDSA"
    issuer.key = ed448.Ed448PrivateKey.generate()
    assert (await me(node, issuer.token())).status == 200


async def test_unknown_keys_do_not_flood_the_provider(node, issuer):
    stranger, before, begin_s = Issuer(), issuer.fetches, time.monotonic()
    stranger.rotate("unknown")
    for _ in range(20):
        await me(node, stranger.token())
    assert issuer.fetches - before <= 1 + (time.monotonic() - begin_s) / provider.PAUSE_S


async def test_known_keys_work_through_an_outage_but_not_for_ever(node, issuer):
    old = issuer.token()
    issuer.rotate("second")
    issuer.is_up.clear()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(provider, "TIMEOUT_S", 0.3)
        assert (await me(node, issuer.token())).problem == (503, "loading")
        assert (await me(node, old)).status == 200
        assert "login_failing" in await warnings(node)
        patch.setattr(provider, "OUTAGE_MAX_S", 0)
        await until_status(node, old, 503)
    issuer.is_up.set()
    await until_status(node, issuer.token(), 200)
    # On a busy machine, another fetch may time out meanwhile.
    async with client(node, token=PROGRAM) as caller:
        await caller.get_until(
            "/v1/cluster", lambda answer: "login_failing" not in str(answer.json["warnings"])
        )


@pytest.mark.parametrize(
    ("discovery", "changes", "reason"),
    [
        ({"issuer": "other"}, {}, "calls itself"),
        ({"jwks_uri": "file:///keys"}, {}, "does not use https"),
        ({"more": "x" * 2**20}, {}, "1 MiB"),
        ({}, {"authority_file": None}, "certificate"),
    ],
)
async def test_a_node_starts_without_its_provider(issuer, tmp_path, discovery, changes, reason):
    issuer.discovery = discovery
    async with started(issuer, tmp_path, **changes) as node:
        assert (await me(node, issuer.token())).status == 503
        assert reason in await warnings(node)


@pytest.mark.parametrize("reason", ["expired", "no group", "key"])
async def test_connections_end_with_their_token(node, issuer, tmp_path, monkeypatch, reason):
    async with (
        asyncio.timeout(READY_S),
        ClientSession(node.url, headers={"X-Login": issuer.token()}) as http,
        http.get("/v1/events") as events,
        http.ws_connect(SOCKET, protocols=["ritornello.json.v1"]) as socket,
    ):
        await socket.receive()
        if reason == "expired":
            monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9 + 601)
        elif reason == "key":
            issuer.rotate("first")  # other keys still have this id
            stranger = Issuer()
            stranger.rotate("unknown")
            await me(node, stranger.token())
        else:
            swap(tmp_path / "tokens.toml", entry(PROGRAM))
        while not socket.closed:
            message = await socket.receive()
        assert message.data == 3000
        assert reason in message.extra
        assert "unauthenticated" in await events.text()


def test_the_settings_reach_the_server(tmp_path):
    swap(tmp_path / "tokens.toml", FILE)
    flags = {"login_issuer": "https://127.0.0.1", "login_audiences": "a, b", "login_header": "X-A"}
    flags["http_tokens_file"] = str(tmp_path / "tokens.toml")
    found = build(read_sources(flags, {}))
    assert found.login == LoginSettings("https://127.0.0.1", ("a", "b"), "X-A")
    assert found.http.header_bytes == 65536
    assert build(read_sources(flags | {"http_header_bytes": "8190"}, {})).http.header_bytes == 8190


def test_wrong_settings_are_explained(tmp_path, monkeypatch):
    path, group = tmp_path / "tokens.toml", '[[groups]]\nname = "a"\nscopes = ["read"]\n'
    flags = (
        "--login-issuer=https://127.0.0.1",
        "--login-audiences=a",
        f"--http-tokens-file={path}",
    )

    def problem(text, *words):
        swap(path, text)
        return run("check-config", *words).stderr

    assert problem(group, *flags) == ""
    assert "unknown field 'theme'" in problem(group + 'theme = ["ship"]', *flags)
    assert "has themes = []" in problem(group + "themes = []", *flags)
    assert "no other group" in problem(group * 2, *flags)
    assert "[[groups]]" in problem('groups = ["a"]', *flags)
    assert "without login.audiences" in problem(group, *flags[::2])
    assert "without http.tokens_file" in problem(group, *flags[:2])
    assert "login.issuer is not set" in problem(group, *flags[1:])
    assert "use https" in problem(group, "--login-issuer=http://example.org", *flags[1:])
    assert "no PEM" in problem(group, *flags, f"--login-authority-file={path}")
    monkeypatch.setitem(sys.modules, "jwt", None)
    assert "extra `login`" in problem(group, *flags)
