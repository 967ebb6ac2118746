"""Calls as formats 7, 8, 10 and 18 have written them, which later commits must continue."""

import json

import pytest

import ritornello
from ritornello.testing import LocalServer

pytestmark = [pytest.mark.live, pytest.mark.quick]


CHILD = '{"function":"count","args":[1],"parent":"4f","last":{"outcome":"restarted"}}'
FAILING = (
    '{"function":"report","at":1790000000000,"last":{"outcome":"failed","error":"no rows",'
    '"failures":2},"failing":"no rows","by_hand":true}'
)
WITH_CONTEXT = '{"function":"count","args":[1],"context":{"tenant":"acme"}}'
FOLLOWING = '{"function":"count","args":[1],"parent":"%s","follows":true}'
OUTLIVING = '{"function":"count","args":[1],"parent":"%s","outlives":"%s"}'


def test_calls_of_format_7_continue(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def count(number: int) -> None:
        if number:
            app.restart(number - 1)
        app.receive("never")

    @app.function(every="1h", missed="skip")  # a run by hand is never too late
    def report(page: int = 0) -> None:
        if not page:
            app.restart(1)
        app.receive("never")

    with ritornello_server.sync_client() as client:
        client.new("count", CHILD, key="a", after=0)
        client.new("report", FAILING, key="schedule", after=0)
        with ritornello_server.run(app) as running:
            running.advance(0)
        child, scheduled = (
            json.loads(client.get(one).chunks[0])
            for one in (("count", "a"), ("report", "schedule"))
        )
    assert (child["args"], child["parent"]) == ([0], "4f")
    assert (scheduled["args"], scheduled["failing"]) == ([1], "no rows")


@pytest.mark.parametrize("made_up", ["", ',"made_up":1790000000500'], ids=["earlier", "format 18"])
def test_a_stored_round_keeps_its_time(ritornello_server, made_up):
    app = ritornello.sync.App()
    times = []

    @app.function(cron="0 6 * * *")
    def report() -> None:
        app.sleep(1)
        app.step(times.append, ritornello.current_run().scheduled.timestamp())

    with ritornello_server.sync_client() as client:
        call = f'{{"function":"report","at":1790000000123{made_up}}}'
        run = client.new("report", call, key="schedule", after=0)
        client.append(run.id, '{"n":1,"sleep":1790000001500}')
        with ritornello_server.run(app) as running:
            running.advance(0)
    assert times[0] == 1790000000.123


def test_a_call_of_format_8_keeps_its_context(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def count(number: int) -> dict[str, str]:
        if number:
            app.restart(number - 1)
        return dict(ritornello.current_run().context)

    with ritornello_server.sync_client() as client, ritornello_server.run(app):
        client.new("count", WITH_CONTEXT, key="a", after=0)
        assert count.get("a").result() == {"tenant": "acme"}


def test_a_call_of_format_21_is_cancelled_with_its_parent(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def count(number: int) -> int:
        return number

    with ritornello_server.sync_client() as client:
        parent = client.new("count", '{"function":"count","args":[1],"restarted":true}', after=0)
        client.new("count", FOLLOWING % parent.id, key="new", after=0)
        client.new("count", CHILD.replace("4f", parent.id), key="old", after=0)
        count.get(id=parent.id).cancel()
        assert {view.key for view in client.list("count")} == {None, "old"}


def test_a_note_of_format_21_makes_a_cancel_clean_up(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def count(number: int) -> int:
        try:
            return app.step(abs, number)
        except ritornello.Cancelled:
            return 0

    with ritornello_server.sync_client() as client:
        made = client.new("count", '{"function":"count","args":[1]}', key="a", after=0)
        client.append(made.id, '{"n":0,"cleanup":true}')
    count.get("a").cancel()
    with ritornello_server.run(app):
        assert count.get("a").result() == 0


def test_a_call_of_format_10_outlives_its_parent(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def count(number: int) -> int:
        app.sleep("1h")
        if number:
            app.restart(number - 1)
        return number

    with ritornello_server.sync_client() as client, ritornello_server.run(app) as running:
        parent = count.start(9)
        client.new("count", OUTLIVING % (parent.id, parent.id), key="a", after=0)
        running.advance("90m")
        parent.cancel()
        assert count.get("a").result() == 0
