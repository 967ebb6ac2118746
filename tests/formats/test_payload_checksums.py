"""A payload's checksum must stay the same, or a correct repeat would conflict after an upgrade."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from urllib.request import urlopen
from uuid import UUID

import pytest
from pydantic import BaseModel, HttpUrl

import ritornello.sync
from ritornello.errors import KeyConflict

pytestmark = pytest.mark.live


class Shop(BaseModel):
    url: HttpUrl


@dataclass
class Order:
    id: UUID
    prices: dict[int, Decimal]
    name: str
    sizes: set[int]
    weights: list[float]
    day: date | None
    paid: datetime


@pytest.mark.parametrize(
    ("payload", "format_1", "format_2"),
    [
        (Shop(url="http://shop.test"), "515613d700a7def2", "000213d700b28e7a"),
        (
            Order(
                UUID(int=7),
                {1: Decimal("19.90")},
                "é",
                {10, 2},
                [1.0, 0.1],
                date(2020, 1, 2),
                datetime(2020, 1, 1, tzinfo=UTC),
            ),
            "c45ffb4fb0805d40",
            "0002fb4fb0ad36e6",
        ),
    ],
)
def test_a_job_is_compared_by_a_checksum_of_each_format(
    ritornello_server, payload, format_1, format_2
):
    app = ritornello.sync.App(ritornello_server.url)
    ship = app.handler("orders", payload=Shop | Order)(lambda _session, _payload: None)
    with ritornello_server.run(app):
        assert app.client().get(ship.new(payload, key="new").id).checksum == format_2

        path = f"/v1/themes/orders/sessions?key=old&repeat_after=60&checksum={format_1}"
        urlopen(ritornello_server.url + path, b"").close()  # noqa: S310
        assert not ship.new(payload, key="old").created
        with pytest.raises(KeyConflict):
            ship.new(Shop(url="http://other.test"), key="old")


def test_a_run_has_the_checksum_of_format_2(ritornello_server):
    app = ritornello.sync.App(secrets=["00" * 32])
    plain = app.function(name="plain")(lambda _text, *, count: count)
    sealed = app.function(name="sealed", sealed=True)(lambda _text, *, count: count)
    with ritornello_server.run(app):
        runs = [function.start("é", count=1, key="k") for function in (plain, sealed)]
        assert [app.client().get(run.id).checksum for run in runs] == [
            "00024e265fb13d34",
            "0002da0b28d55f4c",
        ]
