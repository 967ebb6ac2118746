"""The jobs of handlers in the outbox."""

import pickle
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.sdk.outbox.shops import RolledBack, each
from tests.support.archives import ROOT
from tests.support.waiting import until_sync

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("opened", each("sqlite", "postgres"), indirect=True),
]


def payloads(shop):
    views = [shop.client.get(view.id) for view in shop.client.list("mail")]
    return [view.json()[0] for view in views]


def test_a_job_starts_if_and_only_if_its_transaction_commits(opened):
    with opened() as shop:
        greet = shop.app.handler("mail", payload=str)(lambda _session, name: f"hello, {name}")
        with suppress(RolledBack), shop.transaction():
            shop.start(greet, "Bob")
            raise RolledBack
        with shop.transaction():
            shop.start(greet.options(key="k", priority=3, group="g"), "Zoë ☃")
            shop.start(greet.options(key="k"), "Zoë ☃")
            shop.start(greet.options(after="1h"), "Ann")

        until_sync(lambda: not shop.rows())
        assert payloads(shop) == ["Zoë ☃", "Ann"]
        views = [(view.priority, view.group, view.phase) for view in shop.client.list("mail")]
        assert views == [(3, "g", "ready"), (128, "", "stored")]
        with shop.app.working():
            assert greet.get("k").result() == "hello, Zoë ☃"


def test_a_row_with_a_taken_key_and_another_payload_is_kept(opened):
    with opened() as shop:
        greet = shop.app.handler("mail", payload=str)(lambda _session, _name: None)
        greet.new("Ann", key="k")
        with shop.transaction():
            shop.start(greet.options(key="k"), "Bob")
        until_sync(lambda: "other input" in (shop.rows("error")[0] or ""))
        assert payloads(shop) == ["Ann"]


@pytest.mark.parametrize("replaces", [False, True])
def test_a_row_that_repeats_a_finished_job_is_dropped(opened, replaces):
    with opened() as shop:

        @shop.app.handler("mail")
        def greet(session, _letter: dict):
            if replaces:
                session.replace({"to": "Ann", "sent": True})

        with shop.app.working():
            greet.new({"to": "Ann", "sent": False}, key="k").result()
        with shop.transaction():
            shop.start(greet.options(key="k"), {"to": "Ann", "sent": False})
        until_sync(lambda: not shop.rows())
        assert [view.phase for view in shop.client.list("mail")] == ["done"]


def test_a_job_that_no_relay_could_start_is_refused(opened):
    with opened() as shop, shop.transaction():
        greet = shop.app.handler("mail", payload=str)(lambda _session, _name: None)
        with pytest.raises(TypeError, match="the payload of"):
            shop.start(greet, 7)
        with pytest.raises(ValueError, match="the payload of mail has 1,048,578 bytes"):
            shop.start(greet, "a" * 2**20)
        with pytest.raises(ValueError, match="priority"):
            shop.start(greet.options(priority=-1), "Ann")
        with pytest.raises(TypeError, match="a handler with a payload"):
            shop.start(shop.app.handler("plain")(lambda _session: None))


DIES = """
import os, pickle, sys, threading

opened, name, place = pickle.load(sys.stdin.buffer)

def die(*_args, **_kwargs):
    os.kill(os.getpid(), 9)

with opened() as shop:
    greet = shop.app.handler("mail", payload=str)(lambda _session, _name: None)
    if place == "before the start":
        type(shop.table()).update = die
    elif place == "after the start":
        delete = type(shop.table()).delete

        def die_or_delete(table, uids):
            if any(shop.client.get(job.id).json() == [name] for job in shop.client.list("mail")):
                die()
            delete(table, uids)

        type(shop.table()).delete = die_or_delete

    with shop.transaction():
        shop.start(greet, name)
        if place == "before the commit":
            die()
    threading.Event().wait()
"""


@pytest.mark.slow
def test_each_committed_job_starts_once_despite_kills(opened):
    """The jobs have no keys, so only the outbox can prevent a duplicate."""
    kills = {"Ann": "before the commit", "Bob": "before the start", "Cid": "after the start"}
    for name, place in kills.items():
        arguments = pickle.dumps((opened, name, place))
        command = [sys.executable, "-c", DIES]
        ended = subprocess.run(command, input=arguments, cwd=ROOT, timeout=100, check=False)  # noqa: S603
        assert ended.returncode == -9

    with opened() as shop:
        assert shop.rows()
        assert payloads(shop) == ["Bob", "Cid"]
        greeted = []
        shop.app.handler("mail", payload=str)(lambda _session, name: greeted.append(name))
        with shop.app.working():
            until_sync(lambda: not shop.rows() and not [*shop.client.list("mail")])
        assert sorted(greeted) == ["Bob", "Cid"]
