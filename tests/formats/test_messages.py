"""From format 15 on, a tab marks a message that came as a bare word in `text/plain`."""

import json
from pathlib import Path
from typing import Any

import pydantic
import pytest

import ritornello
from ritornello.errors import InvalidMessage, RunParked

pytestmark = pytest.mark.live

SAVED = Path(__file__).with_name("runs-15.json")


def test_only_a_marked_text_can_be_a_value(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def pay() -> list:
        return [app.receive("m", type=bool), app.receive("m", type=int)]

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        saved, earlier = pay.start(), pay.start()
        for data in json.loads(SAVED.read_text())["messages"]:
            client.send(saved.id, "m", data)
            client.send(earlier.id, "m", data.rstrip())
        assert saved.result() == [False, 900]
        with pytest.raises(RunParked, match="does not fit"):
            earlier.result()


@pytest.mark.parametrize(
    ("record", "kind", "result"),
    [
        ('{"n":1,"receive":"m","message":0}', Any, "false"),
        ('{"n":1,"receive":"m","message":0,"refused":true}', Any, "refused"),
        ('{"n":1,"receive":"m","message":0,"refused":true}', bool, False),
    ],
)
def test_from_format_21_on_a_record_says_if_a_false_text_was_refused(
    ritornello_server, record, kind, result
):
    app = ritornello.sync.App()

    @app.function
    def pay() -> Any:
        try:
            return app.receive("m", type=kind)
        except InvalidMessage:
            return "refused"

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        with client.new("pay", '{"function":"pay"}', key="k") as session:
            client.send(session.id, "m", '"false"\t')
            session.append(record)
            session.store(0)
        assert pay.get("k").result() == result


class Patch(pydantic.BaseModel):
    name: str | None = None
    active: bool = True


@pytest.mark.parametrize(
    ("data", "fields"),
    [
        ('{"name":"Ada","active":true}', ["active", "name"]),
        ('{"name":"Ada","active":\t \ttrue}', ["name"]),
    ],
)
def test_a_mark_keeps_a_field_unset(ritornello_server, data, fields):
    app = ritornello.sync.App()

    @app.function
    def rename() -> list[str]:
        return sorted(app.receive("m", type=Patch).model_fields_set)

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        run = rename.start()
        client.send(run.id, "m", data)
        assert run.result() == fields
