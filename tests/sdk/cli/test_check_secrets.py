"""`check --secrets` never approves the removal of a secret that something still needs."""

import random
import shutil
import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from ritornello.errors import SecretMissing
from ritornello.functions.backend import large_values
from ritornello.functions.values.secrets import Secrets
from ritornello.outbox.rows import row_of
from ritornello.sync import App
from ritornello_api.commands.needed_secrets import secrets_in_state
from ritornello_api.security.tokens import new_token
from tests.api.commands import disks
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server
from tests.sdk.apps import connections_of
from tests.sdk.cli.commands import Shell
from tests.sdk.cli.sealed_shop import LARGE, NEW, OLD, Shop
from tests.support.moves import ServerOnDisk, moves, seeds

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("_in_tmp_path")]

OLD_ID, NEW_ID = (one.id for one in Secrets([OLD, NEW]).all)
LACK = f"it needs the secret {OLD_ID}, and this program has {NEW_ID}"


@contextmanager
def deployed(server, *secrets, **options):
    shop = Shop(*secrets, **options)
    with server.run(shop.app) as running:
        shop.advance = running.advance
        shop.renew = running._renew
        yield shop
        running.advance(0)


def check(server, *words, secrets=(NEW,), is_json=False, **options):
    sys.modules.pop("checked", None)
    source = f"from {Shop.__module__} import Shop\napp = Shop(*{secrets}, **{options}).app\n"
    Path("checked.py").write_text(source)
    shutil.rmtree("__pycache__", ignore_errors=True)
    return Shell(server.url)(*["--json"] * is_json, "check", "checked", *words)


def is_lost(shop, key, *, has_value, unread):
    """Use all that a run has, and say whether something fails."""
    run = shop.order.get(key)
    try:
        if has_value:
            run.value("state")
        if run.status().phase != "returned":
            for word in ["read"] * unread + ["end"]:
                shop.order.send(key, "do", word)
            shop.advance(0)
        if run.status().phase != "returned":
            return True
        run.result()
    except SecretMissing:
        return True
    return any(one.value == "(sealed)" for one in run.steps())


@pytest.fixture
def chance(seed):
    return random.Random(seed)


@pytest.fixture
def on_disk(tmp_path, chance):
    with ServerOnDisk(tmp_path, chance) as found:
        yield found


def is_in_a_backup(server):
    words = ("--url", server.place.url, "--history", "--force", "--output", "backup.db")
    result = disks.run("backup", *words)
    assert result.exit_code == 0, result.output
    return f"secret {OLD_ID}" in result.stderr


@seeds(4)
def test_it_names_exactly_the_runs_that_fail_without_the_secret(on_disk, chance):
    """The new release has `NEW` first. What only the history needs is left to `backup`."""
    ids, ended, published, unread = {}, set(), set(), Counter()

    def text():
        return LARGE if chance.random() < 0.1 else "small"

    def work(*secrets):
        words = ["step", "publish", "note", "read", "end"] + ["restart"] * 3 * (secrets[0] == NEW)
        with deployed(on_disk, *secrets) as shop:
            for _ in range(2):
                key = f"order-{len(ids)}"
                ids[key] = shop.order.start(text(), key=key).id
            for key in ids:
                word = chance.choice(words)
                if key in ended or (word == "read" and not unread[key]):
                    continue
                if word == "note":
                    shop.order.send(key, "note", text())
                else:
                    shop.order.send(key, "do", word)
                shop.advance(0)
                unread[key] += (word == "note") - (word == "read")
                {"end": ended, "publish": published}.get(word, set()).add(key)

    def named(result):
        keys = {one["key"] for found in result.jsons for one in found["problems"]}
        return {key for key, id in ids.items() if {key, id} & keys}  # kept steps have the id

    work(OLD)
    for move in moves(chance):
        before = named(check(on_disk, "--secrets", is_json=True))
        on_disk.make(move)
        assert named(check(on_disk, "--secrets", is_json=True)) == before  # without any worker
        work(*((NEW, OLD) if on_disk.place.is_new else (OLD, NEW)))

    assert check(on_disk, "--secrets", secrets=(NEW, OLD)).status == 0
    result = check(on_disk, "--secrets", "--most=1", is_json=True)
    plain = check(on_disk, is_json=True)
    with deployed(on_disk, NEW) as shop:
        lost = {k for k in ids if is_lost(shop, k, has_value=k in published, unread=unread[k])}
    assert set() < lost < ids.keys()
    assert (result.status, named(result)) == (1, lost)
    assert named(plain) == lost - ended

    with on_disk.sync_client() as client:
        for one in [*client.list()]:
            client.remove(one.id)
    assert check(on_disk, "--secrets").status == 0
    is_named = is_in_a_backup(on_disk)
    for id in ids.values():
        Shell(on_disk.url)("runs", "start-again", id)  # fails if a restore has lost its history
    assert is_named or check(on_disk, "--secrets").status == 0


def restart_with_a_value(server):
    with deployed(server, OLD) as shop:
        shop.order.start("small", key="a")
        shop.order.send("a", "do", "publish")
    with deployed(server, NEW, OLD) as shop:
        shop.order.send("a", "do", "restart")


def test_it_prints_the_ids_of_the_secrets(ritornello_server):
    result = check(ritornello_server, "--secrets", secrets=(NEW, OLD))
    assert f"in their order: {NEW_ID}, {OLD_ID}" in result.errors


def test_a_value_from_before_a_restart_needs_its_secret(ritornello_server):
    restart_with_a_value(ritornello_server)
    result = check(ritornello_server)
    assert (result.status, result.out) == (1, f"order: 1 open run, 1 does not\n  a  {LACK}\n")
    result = check(ritornello_server, "--secrets")
    assert result.out == f"order: 1 read, 1 needs a missing secret\n  a  {LACK}\n"


def test_a_run_that_ends_during_the_check_is_found_in_its_kept_steps(
    ritornello_server, monkeypatch
):
    with deployed(ritornello_server, NEW, OLD) as shop:
        run = shop.order.start("small", key="a")
    with deployed(ritornello_server, OLD, NEW) as shop:
        shop.order.send("a", "note")
        shop.order.send("a", "do", "read")
    read_all = large_values.read_all

    def end():
        with deployed(ritornello_server, NEW, OLD) as shop:
            shop.order.send("a", "do", "end")

    async def read_late(asked):
        monkeypatch.setattr(large_values, "read_all", read_all)
        end()
        return await read_all(asked)

    monkeypatch.setattr(large_values, "read_all", read_late)
    assert check(ritornello_server, "--secrets").out == (
        f"order: 1 read\nsteps.order: 1 read, 1 needs a missing secret\n  {run.id}  {LACK}\n"
    )


def test_a_large_result_that_cannot_be_read_is_not_approved(ritornello_server):
    with deployed(ritornello_server, NEW) as shop:
        shop.order.start(LARGE, key="a")
        shop.order.send("a", "do", "end")
    assert check(ritornello_server, "--secrets").status == 0
    shutil.rmtree("large/order")
    result = check(ritornello_server, "--secrets")
    assert result.status == 1
    assert "a  unknown: large_value_missing" in result.out


def test_a_schedule_needs_the_secret_of_its_last_result(ritornello_server):
    with deployed(ritornello_server, OLD, has_schedule=True):
        pass
    with deployed(ritornello_server, NEW, OLD, has_schedule=True) as shop:
        for status in (1, 0):
            shop.advance("1h")
            assert check(ritornello_server, "--secrets", has_schedule=True).status == status


def test_a_schedule_that_the_cluster_has_put_aside_is_not_approved(ritornello_server):
    with deployed(ritornello_server, OLD, has_schedule=True):
        pass
    with deployed(ritornello_server, NEW) as shop:
        shop.advance("1h")
        for _ in range(25):
            shop.advance("30s")
            shop.renew().result()
    for has_schedule in (True, False):
        result = check(ritornello_server, "--secrets", has_schedule=has_schedule)
        assert result.status == 1
        assert "schedule  unknown: it has no worker" in result.out
    assert secrets_in_state(ritornello_server._clock_driver.server._gateway.state)


def test_all_rows_of_an_outbox_count(ritornello_server):
    result = check(ritornello_server, "--secrets", has_outbox=True)
    assert result.status == 1
    assert "no such table" in result.out
    shop = Shop(OLD, has_outbox=True)
    shop.tables.create_all(shop.engine)
    assert check(ritornello_server, "--secrets", has_outbox=True).status == 0
    insert = shop.tables.tables["ritornello_outbox"].insert()
    with shop.engine.begin() as connection:
        for change in ({}, {"retry_ms": 2**50}, {"function": "renamed"}):
            connection.execute(insert, row_of(shop.app, shop.order, ("a",), {})._asdict() | change)
    shop.engine.dispose()
    result = check(ritornello_server, "--secrets", has_outbox=True)
    assert result.status == 1
    assert result.out.startswith("ritornello_outbox: 3 read, 3 need a missing secret\n")


def test_a_theme_without_a_name_is_read_too(ritornello_server):
    Shell(ritornello_server.url).good("new", 7)
    result = check(ritornello_server, "--secrets")
    assert (result.status, result.out.splitlines()[-1]) == (0, "7: 1 read")


def test_other_functions_count_and_a_token_cannot_hide_the_own_ones(tmp_path, monkeypatch):
    whole, own, other = new_token(), new_token(), new_token()
    tokens = entry(whole) + entry(own, "own", '["read"]', 'themes = ["order"]')
    tokens += entry(other, "other", '["read"]', 'themes = ["renamed"]')
    (tmp_path / "node").mkdir()
    with in_a_thread(server(tmp_path / "node", tokens=tokens)) as node:
        app = App(node.url, token=whole, secrets=OLD)
        app.function(sealed=True, name="renamed")(lambda: None).start()
        connections_of(app).close()
        for token, words, status in (
            (whole, (), 1),
            (whole, ("--function=order",), 0),
            (own, (), 0),
            (other, (), 6),
        ):
            monkeypatch.setenv("RITORNELLO_TOKEN", token)
            assert check(node, "--secrets", *words).status == status
