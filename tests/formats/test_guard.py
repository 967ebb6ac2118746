"""Runs of the formats 12, 17 and 21, which later commits must open and continue."""

import pytest

import ritornello.sync

pytestmark = pytest.mark.live

CHUNKS = (
    '{"function":"ship"}',
    '{"n":1,"step":"str","value":"L-1","variables":"5d0c3a1e07","warnings":{"ship.id":"a text"}}',
    '{"n":2,"wait":"paid","variables":"9b41f2c607e1"}',
)
IN_A_LOOP = (
    '{"n":1,"step":"len","args":{"0":-1},"data":50829464,"exact":50829464,'
    '"variant":[1272183781,1200878805,0],"value":7,"variables":"6e0ae131f7"}'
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


def test_a_run_with_the_print_of_a_loop_continues(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def mail():
        found = []
        for row in [{"to": "ann"}, {"to": "bob"}]:
            found += [app.step(len, row)]
        return found

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        made = client.new("mail", '{"function":"mail"}', key="a", after="1m")
        client.append(made.id, IN_A_LOOP)
        assert mail.get("a").result() == [7, 1]
        assert not mail.get("a").status().warnings


@pytest.mark.parametrize("uses", ["", ',"uses":4229358847'])
def test_a_run_with_a_lambda_step_continues(ritornello_server, uses):
    app = ritornello.sync.App()

    @app.function(max_attempts=1)
    def label():
        return app.step(lambda: [ascii(letter).upper() for letter in "ab"])

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        made = client.new("label", '{"function":"label"}', key="a", after="1m")
        client.append(made.id, f'{{"n":1,"step":"<lambda>"{uses},"value":"recorded"}}')
        assert label.get("a").result() == "recorded"
