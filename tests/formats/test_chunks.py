"""From format 2 on, the chunk of an appended dataclass or model names its class."""

import json
from dataclasses import dataclass
from pathlib import Path

import pytest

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


def test_a_chunk_without_a_mark_matches_each_class_that_fits(session):
    for chunk in SAVED["1"]:
        session.append(chunk)
    assert session.saved(Mailed) == [Mailed(7), Mailed(8)]
    assert session.saved(Charged) == [Charged(7), Charged(8)]
    assert session.json() == [{"order": 7}, {"$class": "org.shop.Order", "order": 8}]


def test_a_chunk_with_a_mark_matches_only_its_class(session):
    for chunk in SAVED["2"]:
        session.append(chunk)
    assert session.saved(Mailed | Charged | Done) == [Charged(7), Done()]


def test_append_writes_the_saved_format(session):
    session.append(Charged(7))
    session.append(Done())
    assert [chunk.decode() for chunk in session.chunks] == SAVED["2"]
    assert json.loads(session.chunks[0]) == {"$class": "Charged", "order": 7}
