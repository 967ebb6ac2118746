"""After its worker has died, a cancelled run is called again only if it may have to clean up."""

import json
import logging
from dataclasses import dataclass
from functools import wraps

import httpx2
import pytest

import ritornello.sync
from ritornello.errors import RunNotFound

pytestmark = pytest.mark.live

log = logging.getLogger(__name__)
apps: dict[str, ritornello.sync.App] = {}
done: list[str] = []


def logged(function):
    @wraps(function)
    def wrapper(*args):
        log.debug("called")
        return function(*args)

    return wrapper


def render(order):
    done.append(json.dumps([order, httpx2.codes.OK]))


def reserve():
    try:
        apps["shop"].step(done.append, "reserve")
    finally:
        apps["shop"].step(done.append, "release")


@dataclass
class Order:
    def fulfil(self):
        reserve()


@logged
def without_steps(order):
    render(order)


@logged
def through_a_helper(_order):
    reserve()


def through_an_argument(order: "Order"):
    order.fulfil()


def through_a_lookup(_order):
    globals()["reserve"]()


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (without_steps, []),
        (through_a_helper, ["release"]),
        (through_an_argument, ["release"]),
        (through_a_lookup, ["release"]),
    ],
)
def test_only_a_cleanup_is_done(ritornello_server, body, expected):
    app = apps["shop"] = ritornello.sync.App()
    done.clear()
    ship = app.function(name="ship")(body)

    with ritornello_server.sync_client() as client:
        made = client.new("ship", '{"function":"ship","args":[{}]}', key="a", after=0)
        client.acquire("ship")  # by a worker that dies
        ritornello_server.clock.advance(600, heartbeats=False)
        client.send(made.id, "ritornello.cancel")

    with ritornello_server.run(app), pytest.raises(RunNotFound):
        ship.get("a").result()
    assert done == expected
