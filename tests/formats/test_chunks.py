"""From format 2 on, the chunk of an appended dataclass or model names its class."""

import json
from dataclasses import dataclass
from pathlib import Path

import pytest

import ritornello.sync

pytestmark = pytest.mark.live

SAVED = json.loads(Path(__file__).with_name("chunks-2.json").read_text(encoding="utf-8"))


@dataclass
class Charged:
    order: int


@dataclass
class Mailed:
    order: int


@dataclass
class Done:
    pass


@pytest.fixture
def session(ritornello_server):
    with ritornello_server.sync_client() as client, client.new("a") as held:
        yield held
        held.remove()


def test_a_finished_job_of_level_15_has_the_checksum_of_its_payload(ritornello_server):
    """The cluster's text and the payload's bytes must stay, or a correct repeat would conflict."""
    app = ritornello.sync.App()

    @app.handler("charges")
    def book(_session, _charged: Charged) -> None: ...

    with ritornello_server.run(app):
        job = book.new(Charged(7), key="k")
        job.result()
        end = app.client().get(job.id).history[-1]
    assert end.reason == "done with the payload of checksum 1-9d6ef900"


def test_a_chunk_without_a_mark_matches_each_class_that_fits(session):
    for chunk in SAVED["1"]:
        session.append(chunk)
    assert Charged(7) in session.chunks
    assert Mailed(7) in session.chunks
    assert session.saved(Charged) == [Charged(7), Charged(8)]
    assert session.json() == [{"order": 7}, {"$class": "org.shop.Order", "order": 8}]


def test_a_chunk_with_a_mark_matches_only_its_class(session):
    for chunk in SAVED["2"]:
        session.append(chunk)
    assert Charged(7) in session.chunks
    assert Mailed(7) not in session.chunks
    assert session.saved(Mailed | Charged | Done) == [Charged(7), Done()]


def test_append_writes_the_saved_format(session):
    session.append(Charged(7))
    session.append(Done())
    assert [chunk.decode() for chunk in session.chunks] == SAVED["2"]
    assert json.loads(session.chunks[0]) == {"$class": "Charged", "order": 7}
