"""A run of format 12, which later commits must open and continue."""

import pytest

import ritornello.sync

pytestmark = pytest.mark.live

CHUNKS = (
    '{"function":"ship"}',
    '{"n":1,"step":"str","value":"L-1","variables":"5d0c3a1e07","warnings":{"ship.id":"a text"}}',
    '{"n":2,"wait":"paid","variables":"9b41f2c607e1"}',
)


def test_a_run_with_prints_of_other_code_continues(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def ship():
        label = app.step(str)
        app.receive("paid")
        return label

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        made = client.new("ship", CHUNKS[0], key="a", after="1m")
        for one in CHUNKS[1:]:
            client.append(made.id, one)
        run = ship.get("a")
        run.send("paid")
        assert run.result() == "L-1"
        assert run.status().warnings == ("a text",)
