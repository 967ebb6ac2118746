"""A session that kills its process parks only itself, even if hundreds share that process."""

import random
import subprocess
import sys

import pytest

import ritornello.sync
from ritornello.transport.kept_out import KeptOut
from ritornello.transport.requests import Held, Stage
from tests.sdk.app.kinds import lose_worker
from tests.sdk.apps import connections_of
from tests.sdk.cli.commands import _COMMAND
from tests.support.waiting import until_sync

PROGRAM = """
import os, threading
import ritornello.sync

app = ritornello.sync.App({url!r})

@app.handler("job", max_attempts={max_attempts}, repeat_ms=0, **{options})
def job(given):
    if any(session.key == "60" for session in (given if isinstance(given, list) else [given])):
        os.kill(os.getpid(), 9)
    return ritornello.Remove()

if __name__ == "__main__":
    with app.working(prefetch=256):
        threading.Event().wait()
"""


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize(("options", "max_attempts"), [({"batch": 50}, 3), ({}, 2)], ids=str)
def test_only_the_killer_is_parked(sync_node, sync_client, tmp_path, options, max_attempts):
    program = PROGRAM.format(url=sync_node.url, options=options, max_attempts=max_attempts)
    (tmp_path / "shop.py").write_text(program)
    with sync_client.txn() as txn:
        for number in range(100):
            txn.new("job", key=str(number), after=0)

    command = [*_COMMAND, "run", "shop"] if options else [sys.executable, "shop.py"]
    workers = []

    def is_drained():
        if not workers or workers[-1].poll() is not None:
            workers.append(subprocess.Popen(command, cwd=tmp_path))  # noqa: S603 - our own
        theme = sync_client.theme("job")
        return not theme.ready + theme.active + theme.stored

    try:
        until_sync(is_drained)
    finally:
        workers[-1].kill()
        workers[-1].wait()
    assert [(view.key, view.phase) for view in sync_client.list("job")] == [("60", "parked")]


@pytest.mark.parametrize(("count", "return_rate"), [(250, 1), (5000, 10)])
def test_few_recalled_suspects_need_a_pause(count, return_rate):
    """Each pause lets more sessions return. If they returned one by one, it would never end."""
    chance = random.Random(1)
    kept_out = KeptOut()
    kept_out.return_rate = return_rate
    now_s = 0.0
    due_s = {}

    def hand_back(held):
        due_s[held] = now_s + kept_out.add(held, 7, now_s)

    for number in range(count):
        hand_back(Held(None, str(number), 1, 1, 30, 0))
    assert max(due_s.values()) < 30  # after another crash, nobody recalls them

    pauses = 0
    while (absent := kept_out.recall()) is not None:
        del due_s[absent.held]
        pause_s = kept_out.pause_s(absent.held, now_s)
        pauses += pause_s > 0
        now_s += pause_s + chance.uniform(0, 0.02)
        while due_s and due_s[first := next(iter(due_s))] <= now_s:
            del due_s[first]
            hand_back(first)
    assert pauses < count / 10


@pytest.mark.live
def test_a_batch_handler_gets_no_sessions_while_a_suspect_runs(ritornello_server):
    """If the suspect killed its process, they would lose their last attempt."""
    ritornello_server.clock.freeze()
    app = ritornello.sync.App(ritornello_server.url)
    client = app.client()
    themes = []

    @app.handler("job", batch=10, max_attempts=2)
    def job(_):
        themes.append(client.theme("job"))
        return ritornello.Remove()

    with connections_of(app):
        with client.txn() as txn:
            for _ in range(100):
                txn.new("job", after=0)
        lose_worker(client, 100, "job")
        with app.working():
            until_sync(lambda: len(themes) == 100)
    assert {theme.active for theme in themes} == {1}
    assert themes[0].ready >= 50


def test_a_suspect_waits_while_hand_backs_follow_each_other():
    kept_out = KeptOut()
    held = Held(None, "1", 1, 1, 30, 0)
    kept_out.add(held, 7, now_s=0)
    assert kept_out.is_leaving(10)
    held.stage = Stage.OVER
    assert kept_out.is_leaving(0.01)
    assert not kept_out.is_leaving(10)
