"""A handler never takes the progress of one class for that of another."""

from dataclasses import dataclass, make_dataclass
from typing import Literal

import msgspec
import pydantic
import pytest

import ritornello.sync
from ritornello import Finish, Store

pytestmark = pytest.mark.live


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


@dataclass
class Tagged:
    id: int
    kind: Literal["tagged"] = "tagged"


@dataclass
class Printed:
    page: int


def append_in_txn(client, session, value):
    with client.txn() as txn:
        txn.append(session, value)


@pytest.fixture
def session(ritornello_server):
    with ritornello.sync.Client(ritornello_server.url) as client, client.new("a") as held:
        yield held
        held.remove()


@pytest.mark.parametrize("value", [Mailed(7), Larger(id=7), Renamed(7), HalfTagged(7)])
def test_each_use_of_a_lookalike_is_refused(session, value, ritornello_server):
    session.append(Charged(7))
    with ritornello.sync.Client(ritornello_server.url) as client:
        for use in (
            lambda: session.append(value),
            lambda: append_in_txn(client, session, value),
            lambda: session.replace(value),
            lambda: session.saved(type(value)),
            lambda: session.saved(Printed | type(value)),
            lambda: value in session.chunks,
            lambda: value in session.chunks[1:],
        ):
            with pytest.raises(TypeError, match=f"Charged and {type(value).__name__} .*Literal"):
                use()
    assert session.saved(Charged) == [Charged(7)]


def test_a_retry_on_a_new_worker_is_refused_too(ritornello_server):
    def deliver(*, is_first):
        app = ritornello.sync.App(ritornello_server.url)

        @app.handler("a", max_attempts=1)
        def notify(session):
            if not session.saved(Charged):
                session.append(Charged(7))
                return Store("1h")
            return Finish(session.saved(Mailed), keep="1d")

        with ritornello_server.run(app) as running:
            if is_first:
                app.client().new("a", key="k", after=0)
            running.advance(0 if is_first else "1h")
            return app.client().get(("a", "k"))

    deliver(is_first=True)
    view = deliver(is_first=False)
    assert (view.phase, view.history[-1].reason) == ("parked", "TypeError")


def test_the_error_of_saved_shows_what_to_write(session):
    for value in (HalfTagged(7), Tagged(7), Printed(1)):
        session.append(value)
    with pytest.raises(ValueError, match="does not match Tagged") as raised:
        session.saved(Tagged)
    advice = "session.saved(HalfTagged | Tagged | Printed) if isinstance(step, Tagged)]"
    assert advice in str(raised.value)
    assert session.saved(HalfTagged | Tagged | Printed) == [HalfTagged(7), Tagged(7), Printed(1)]


def test_a_class_that_is_defined_again_is_the_same(session):
    for _ in range(2):
        session.append(make_dataclass("Local", [("id", int)])(7))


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
    assert reader(7) in session.chunks
    assert reader(8) not in session.chunks


def test_a_search_for_a_class_is_refused(session):
    with pytest.raises(TypeError, match=r"saved\(Charged\)"):
        _ = Charged in session.chunks


def test_a_class_with_only_defaults_matches_no_other_object(session):
    done = make_dataclass("Done", [("ok", bool, True)])
    session.append({"charged": 1})
    assert done() not in session.chunks
