"""A run of format 11, which later commits must open and continue."""

import json
from importlib import invalidate_caches
from pathlib import Path

import pytest

from tests.sdk.cli.commands import Shell
from tests.sdk.functions.sealed_shop import NEW, OLD, deployed

pytestmark = [pytest.mark.live, pytest.mark.quick]


SAVED = json.loads(Path(__file__).with_name("runs-11.json").read_text())


def load(server):
    call, *records = map(json.dumps, SAVED["chunks"])
    with server.sync_client() as client:
        run = client.new("pay", call, key="a", after="1m")
        for one in records:
            client.append(run.id, one)
        client.send(run.id, "go", SAVED["message"])


def test_a_sealed_run_continues(ritornello_server):
    load(ritornello_server)
    with deployed(ritornello_server, NEW, OLD) as shop:
        assert shop.pay.get("a").result() == ["paid by visa", {"pin": 7}]
    assert not shop.charges


def test_check_fails_unless_it_can_open_the_run(ritornello_server, tmp_path, monkeypatch):
    load(ritornello_server)
    monkeypatch.syspath_prepend(tmp_path)
    for name, status in (("OLD", 0), ("NEW", 1)):
        code = f"from tests.sdk.functions.sealed_shop import *\napp = Shop({name}).app\n"
        (tmp_path / f"with_{name}.py").write_text(code)
        invalidate_caches()
        done = Shell(ritornello_server.url)("check", f"with_{name}:app")
        assert (done.status, "sealed with the secret" in done.out) == (status, bool(status))
