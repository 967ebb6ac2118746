"""A handler never takes the progress of one class for that of another."""

from dataclasses import dataclass, make_dataclass
from typing import Generic, Literal, TypedDict, TypeVar

import msgspec
import pydantic
import pytest

import ritornello.sync
from ritornello import Finish, Store

pytestmark = pytest.mark.live

T = TypeVar("T")


@dataclass
class Charged:
    id: int


@dataclass
class Mailed:
    id: int


class Larger(pydantic.BaseModel):
    id: int
    to: str = ""


class Renamed(msgspec.Struct, rename={"number": "id"}):
    number: int


@dataclass
class HalfTagged:
    id: int
    kind: Literal["half"] = "half"


class Mail:
    @dataclass
    class Charged:
        id: int


class Strict(pydantic.BaseModel, Generic[T], extra="forbid"):
    id: T


class MailedDict(TypedDict):
    id: int


@dataclass
class Options:
    copies: int = 1


def append_in_txn(client, session, value):
    with client.txn() as txn:
        txn.append(session, value)


@pytest.fixture
def session(ritornello_server):
    with ritornello.sync.Client(ritornello_server.url) as client, client.new("a") as held:
        yield held
        held.remove()


@pytest.mark.parametrize(
    "value",
    [Mailed(7), Larger(id=7), Renamed(7), HalfTagged(7), Mail.Charged(7), Strict[int](id=7)],
)
def test_each_class_finds_only_its_own_chunks(session, value, ritornello_server):
    session.replace(Charged(7))
    with pytest.raises(ValueError, match="its class is Charged"):
        session.saved(type(value))

    with ritornello.sync.Client(ritornello_server.url) as client:
        append_in_txn(client, session, value)
        assert client.get(session.id).json(type(value) | Charged) == [Charged(7), value]
    assert session.saved(type(value) | Charged) == [Charged(7), value]


def test_plain_json_has_no_class(session):
    session.append(Charged(7))
    assert session.json() == session.saved(dict[str, int]) == [{"id": 7}]
    assert {"id": 7} in session.chunks
    assert {"id": 8} not in session.chunks
    with pytest.raises(ValueError, match="its class is Charged"):
        session.saved(MailedDict)


def test_a_retry_on_a_new_worker_does_the_remaining_work(ritornello_server):
    def deliver(step, verdict):
        app = ritornello.sync.App(ritornello_server.url)

        @app.handler("a", max_attempts=1)
        def notify(session):
            if step not in session.saved(Charged | Mailed):
                done.append(step)
                session.append(step)
            return verdict

        with ritornello_server.run(app) as running:
            app.client().new("a", key="k", after=0, on_conflict="return_existing")
            running.advance("1h")

    done = []
    deliver(Charged(7), Store("90m"))
    deliver(Mailed(7), Finish(keep="1d"))
    assert done == [Charged(7), Mailed(7)]


def test_the_error_of_saved_shows_what_to_write(session):
    session.append(Charged(7))
    with pytest.raises(ValueError, match="does not match Mailed") as raised:
        session.saved(Mailed)
    assert "session.saved(Charged | Mailed) if isinstance(step, Mailed)]" in str(raised.value)


@pytest.mark.parametrize(
    ("saved", "sought"),
    [
        ({"page": 1}, {"page": True}),
        ({"pages": [{"ok": False}]}, {"pages": [{"ok": 0}]}),
        ([1.0], [True]),
    ],
)
def test_a_bool_is_no_number(session, saved, sought):
    session.append(saved)
    assert saved in session.chunks
    assert sought not in session.chunks


def test_an_appended_value_can_be_a_payload(ritornello_server):
    app = ritornello.sync.App()

    @app.handler("a")
    def echo(_session, payload: dict):
        return Finish(payload, keep="1h")

    with ritornello_server.run(app):
        with app.client().new("a") as session:
            session.append(Charged(7))
            session.store(0)
        assert app.client().get(session.id, wait=50).data == b'{"id":7}'


def test_replace_refuses_text_whose_fields_the_payload_lacks(ritornello_server):
    app = ritornello.sync.App()

    @app.handler("a", max_attempts=1)
    def copy(session, options: Options):
        if options.copies == 3:
            return Finish(options, keep="1h")
        for progress in ('{"progress": 3}', b'{"copies": 2, "progress": 3}'):
            with pytest.raises(TypeError, match=r"progress.*Save progress with append"):
                session.replace(progress)
        session.replace(session.chunks[0])
        session.replace('{"copies": 3}')
        return Store(0)

    with ritornello_server.run(app):
        created = app.client().new("a", {"copies": 2, "newer": True}, after=0)
        assert app.client().get(created.id, wait=50).json(Options) == [Options(3)]


@pytest.mark.parametrize(
    ("saves_with", "reason"), [("replace", "NotKept"), ("Store", "UnknownField")]
)
def test_the_cluster_stores_no_key_of_a_refused_state(ritornello_server, saves_with, reason):
    app = ritornello.sync.App()

    @app.handler("a", max_attempts=1)
    def copy(session, _options: Options):
        if saves_with == "replace":
            session.replace('{"ada@example.com": 3}')
        return Store(state={"ada@example.com": 3}, after=0)

    with ritornello_server.run(app):
        parked = app.client().get(copy.new(Options(2)).id, wait=50)
    assert parked.phase == "parked"
    assert reason in str(parked.history)
    assert "example.com" not in str(parked)


@pytest.mark.parametrize(
    "added",
    [("currency", str, "EUR"), ("kind", Literal["paid"], "paid")],
    ids=["default", "tag"],
)
@pytest.mark.parametrize("is_rollback", [False, True])
def test_progress_is_found_after_its_class_has_changed(session, added, is_rollback):
    versions = [make_dataclass("Paid", [("id", int), *more]) for more in ([], [added])]
    writer, reader = reversed(versions) if is_rollback else versions
    session.append(writer(7))
    assert session.saved(reader) == [reader(7)]


@pytest.mark.parametrize("sought", [Charged, Charged(7), Larger(id=7), Renamed(7)], ids=repr)
@pytest.mark.parametrize("search", ["__contains__", "count", "index"])
def test_a_search_for_a_class_or_its_instance_is_refused(session, search, sought):
    for chunks in (session.chunks, session.chunks[1:]):
        with pytest.raises(TypeError, match=r"session\.saved\((Charged|Larger|Renamed)\)"):
            getattr(chunks, search)(sought)
