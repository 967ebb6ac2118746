"""A program with a sealed function, deployed with an old or a new secret."""

from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal

import ritornello
from ritornello import Park
from ritornello.sync import App
from ritornello.testing import LocalServer

OLD, NEW = "fb" * 32, "02" * 32


class Declined(Exception): ...


class Shop:
    """One deployment. `charges` has the key of each try."""

    def __init__(self, secrets, *, sealed=True, charges=None, rate=1) -> None:
        self.app = app = App(secrets=secrets, errors="message")
        self.charges = [] if charges is None else charges

        def charge(order: dict, amount: Decimal) -> str:
            self.charges.append(ritornello.step_key())
            app.publish("charged", f"{amount}")
            if order["card"] == "stolen":
                raise Declined("the card is stolen")
            return f"paid by {order['card']}"

        @app.function(sealed=sealed, final=Declined)
        def pay(card: str) -> list:
            if card == "odd":
                raise Park("Anna: her card is odd")
            paid = app.step(charge, {"card": card, "tags": [rate % 2, 1 - rate % 2]}, Decimal(1))
            app.step(charge, {"card": card}, Decimal("1.5") * rate)
            return [paid, app.receive("go")]

        self.pay = pay


@contextmanager
def deployed(server: LocalServer, *secrets: str, **options) -> Iterator[Shop]:
    shop = Shop(secrets, **options)
    with server.run(shop.app) as running:
        shop.advance = running.advance
        yield shop
        running.advance(0)
