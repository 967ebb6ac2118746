"""The console behind nginx and oauth2-proxy, with a real provider, as in the chart's guide."""

import base64
import json
import logging
import re
import uuid
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
from yarl import URL

import ritornello
from ritornello.testing.ports import free_ports
from ritornello_api.settings import build, read_sources
from tests.api.servers import HTTP, one_node, running, with_tokens
from tests.browser.expecting import expect
from tests.browser.glewlwyd import SCOPES, SECRET, glewlwyd, listening
from tests.helm.rendering import only, render
from tests.kubernetes import readme
from tests.sdk.functions.working import working

pytestmark = pytest.mark.needs("chromium", "glewlwyd", "nginx", "oauth2-proxy")

VALUES = readme.values("Single sign-on")
# With one more, these are the most groups that Entra ID puts into a token.
GROUPS = [str(uuid.uuid5(uuid.NAMESPACE_OID, str(one))) for one in range(199)]
NGINX = """
daemon off; master_process off; pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; scgi_temp_path scgi; uwsgi_temp_path uwsgi;
    large_client_header_buffers {large-client-header-buffers};
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://127.0.0.1:{upstream};
            proxy_http_version 1.1;
            proxy_set_header Host $http_host;
            proxy_buffering {proxy-buffering};
            proxy_buffer_size {proxy-buffer-size};
            proxy_buffers 4 {proxy-buffer-size};
            proxy_busy_buffers_size {proxy-busy-buffers-size};
        }}
    }}
}}
"""


def nginx(folder, port, upstream, ingress):
    """nginx with the buffers that ingress-nginx 1.13.0 would give it."""
    values = {"large-client-header-buffers": "4 8k", "proxy-busy-buffers-size": "8k"}
    values |= re.findall(r"`(large-client-\S+): (.+?)`", readme.SECTIONS["Single sign-on"])
    for name, value in ingress["metadata"]["annotations"].items():
        values[name.removeprefix("nginx.ingress.kubernetes.io/")] = value
    (folder / "nginx.conf").write_text(NGINX.format(port=port, upstream=upstream, **values))
    return listening(port, "nginx", "-p", folder, "-c", "nginx.conf", "-e", "stderr")


def with_login(settings, issuer):
    flags = {"login_issuer": issuer, "login_audiences": "ritornello"}
    built = build(read_sources(flags | {"http_tokens_file": str(settings.http.tokens_file)}, {}))
    http = replace(settings.http, header_bytes=built.http.header_bytes)
    return replace(settings, http=http, login=built.login)


def proxy(port, url, issuer, upstream):
    flags = json.dumps(VALUES["extraContainers"][0]["args"])
    for theirs, ours in {
        "=:4180": f"=127.0.0.1:{port}",
        "http://127.0.0.1:7601": upstream,
        "https://login.example.org": issuer,
        "https://ritornello.example.org": url,
    }.items():
        flags = flags.replace(theirs, ours)
    secrets = {"OAUTH2_PROXY_CLIENT_SECRET": SECRET, "OAUTH2_PROXY_COOKIE_SECRET": SECRET}
    command = ["oauth2-proxy", *json.loads(flags), "--cookie-secure=false"]
    return listening(port, *command, **secrets)


async def sign_in(page, provider, url, name):
    """Open the console, and send the requests of the provider's form."""
    await page.goto("about:blank")
    await page.context.clear_cookies()
    form = URL((await page.request.get(url)).url)
    await page.request.post(f"{provider.api}/auth", data={"username": name, "password": SECRET})
    await page.request.put(
        f"{provider.api}/auth/grant/ritornello", data={"scope": " ".join(SCOPES)}
    )
    await page.goto(form.query["callback_url"] + "&g_continue")


async def test_a_person_answers_a_question(page, tmp_path, caplog, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    caplog.set_level(logging.INFO, "ritornello_api.audit")
    manifests = render(VALUES)
    secret = only(manifests, "Secret")["data"]
    files = {name: base64.b64decode(one).decode() for name, one in secret.items()}
    settings = one_node(tmp_path, http=with_tokens(HTTP, tmp_path, files["tokens.toml"]))
    provider_port, proxy_port, port = free_ports(3)
    url = f"http://127.0.0.1:{port}"
    async with AsyncExitStack() as stack, AsyncExitStack() as company:
        provider = await company.enter_async_context(
            glewlwyd(tmp_path, provider_port, f"{url}/oauth2/callback")
        )
        await provider.add_user("ada", *GROUPS, "support")
        await provider.add_user("bob", "choir")
        [node] = await stack.enter_async_context(running([with_login(settings, provider.issuer)]))
        await stack.enter_async_context(proxy(proxy_port, url, provider.issuer, node.url))
        ingress = only(manifests, "Ingress")
        await stack.enter_async_context(nginx(tmp_path, port, proxy_port, ingress))
        app = ritornello.App(node.url, token=files["admin-token"])

        @app.function(name="ship")
        async def ship() -> str:
            return await app.ask("Ship it?", ["approve", "reject"])

        await stack.enter_async_context(working(app))
        run = await ship.start(key="order-1")

        await sign_in(page, provider, url, "bob")
        await expect(page.locator("main")).to_contain_text("No group of bob@example.org")
        await expect(page.locator("main")).to_contain_text("'choir'")

        # When the proxy's session ends, the console leads to the provider again.
        await sign_in(page, provider, url, "ada")
        await expect(page.locator("footer")).to_contain_text("ada@example.org (operate)")
        assert sum(len(one["value"]) for one in await page.context.cookies()) > 32_768
        await page.context.clear_cookies()
        await page.wait_for_url(re.compile("login.html"))

        await provider.rotate()
        await sign_in(page, provider, url, "ada")
        await expect(page.locator("footer")).to_contain_text("ada@example.org (operate)")

        # A page on another port is of the same site, so the browser sends the proxy's cookie.
        await page.goto(f"http://127.0.0.1:{proxy_port}/ping")
        target = f"{url}/v1/themes/ship/sessions"
        options = {"method": "POST", "mode": "no-cors", "credentials": "include"}
        async with page.expect_response(target) as sent:
            await page.evaluate("given => fetch(...given).catch(() => {})", [target, options])
        assert (await sent.value).status == 403

        await company.aclose()  # the provider is down from here on
        await page.goto(f"{url}/#/questions")
        async with page.expect_response(re.compile("/answer$")) as sent:
            await page.get_by_role("button", name="approve").click()
        assert (await (await sent.value).json())["by"] == "ada@example.org"
        assert await run.result() == "approve"
        [line] = [one for one in caplog.records if one.message == "questions_answer"]
        assert line.who == "ada@example.org"
