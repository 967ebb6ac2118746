"""Large results stop their theme with a warning, and the warning's advice resumes it."""

import re

import pytest

import ritornello.sync
from ritornello import Finish, Remove
from tests.sdk.app.state_limit import MIB, limit_the_state
from tests.sdk.cli.commands import Shell
from tests.support.waiting import until_sync

RESULT = "x" * 500_000


@pytest.mark.live
@pytest.mark.parametrize("kind", ["handler", "function"])
def test_large_results_stop_only_their_theme_until_there_is_capacity(kind, ritornello_server):
    app = ritornello.sync.App()
    client = ritornello_server.sync_client()
    shell = Shell(ritornello_server.url)
    limit_the_state(ritornello_server.url, 16 * MIB)

    @app.handler("mail")
    def mail(session):
        session.append("sent")
        return Remove()

    if kind == "handler":
        app.handler("report")(lambda _: Finish(RESULT, keep="1d"))
    else:
        report = app.function(name="report")(lambda: RESULT)

    def advice():
        found = [one for one in client.cluster().warnings if one.code == "theme_overflows"]
        return found and re.findall(r"`ritornello (.+?)`", found[0].help)[0].split()

    with client, ritornello_server.run(app):
        for theme in ("report", "mail"):
            shell.good("themes", "pause", theme)
        client.new("mail", after=0)
        for _ in range(60):
            client.new("report", after=0) if kind == "handler" else report.start()
        shell.good("themes", "resume", "report")

        until_sync(lambda: advice() and not client.theme("report").active)
        view = client.theme("report")
        assert view.overflows
        assert view.ready > 0
        assert client.cluster().state_bytes < 1.1 * 16 * MIB + 21 * len(RESULT)
        assert "overflows" in shell.good("themes", "list").out

        shell.good("themes", "resume", "mail")
        until_sync(lambda: not client.theme("mail").ready and not client.theme("mail").active)
        assert not client.theme("mail").stored

        shell.good(*advice(), "--yes")
        ritornello_server.clock.advance(61)
        until_sync(lambda: not client.theme("report").ready)
        until_sync(lambda: not advice())


def fill(client, url):
    """Fill the state beyond the bound for producers, but not beyond those for holders."""
    limit_the_state(url, 16 * MIB)
    for _ in range(17):
        filler = client.new("filler")
        filler.append(bytes(990_000))
        filler.store("1d")
    assert 16 * MIB < client.cluster().state_bytes < 1.01 * 16 * MIB


@pytest.mark.live
def test_a_handler_adds_work_to_a_full_cluster(ritornello_server):
    app = ritornello.sync.App()

    @app.handler("mail")
    def mail(_session, _address: str) -> None: ...

    @app.handler("orders")
    def order(_session, address: str) -> list[int]:
        job = mail.new(address, after="1h")
        app.client().new("audit", address, after=0)
        return [app.client().send(job.id, "note", text) for text in ("first", "second")]

    with ritornello_server.sync_client() as client, ritornello_server.run(app):
        client.pause_theme("orders")
        job = order.new("ada")
        fill(client, ritornello_server.url)
        client.resume_theme("orders")
        assert job.result(timeout=20) == [0, 1]
        assert (client.theme("mail").stored, client.theme("audit").ready) == (1, 1)


@pytest.mark.live
def test_the_history_names_the_limit_that_has_refused_a_handler(ritornello_server):
    app = ritornello.sync.App()

    @app.handler("scan", max_attempts=1)
    def scan(session):
        for _ in range(3):
            session.append(bytes(990_000), timeout=2)

    with ritornello_server.sync_client() as client:
        id = client.new("scan", after=0).id
        fill(client, ritornello_server.url)
        with ritornello_server.run(app):
            assert (
                client.get(id, wait=60)
                .history[-1]
                .reason.startswith("LimitExceeded (state_bytes) at ")
            )
