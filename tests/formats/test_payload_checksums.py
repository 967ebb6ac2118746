"""A payload's checksum must stay the same, or a correct repeat would conflict after an upgrade."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from pydantic import BaseModel, HttpUrl

import ritornello.sync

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
    ("payload", "checksum"),
    [
        (Shop(url="http://shop.test"), "515613d700a7def2"),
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
        ),
    ],
)
def test_a_payload_has_the_checksum_of_format_1(ritornello_server, payload, checksum):
    app = ritornello.sync.App(ritornello_server.url)
    ship = app.handler("orders", payload=type(payload))(lambda _session, _payload: None)
    with ritornello_server.run(app):
        assert app.client().get(ship.new(payload, key="k").id).checksum == checksum
