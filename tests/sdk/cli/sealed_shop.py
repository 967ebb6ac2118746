"""An app whose runs put sealed values wherever they are told to."""

import sqlalchemy as sql

from ritornello.sqlalchemy import Outbox
from ritornello.sync import App

OLD, NEW = "fb" * 32, "02" * 32
LARGE = "x" * 800_000  # too large for the cluster once it is sealed


class Shop:
    """One deployment. Its files are in the working directory."""

    def __init__(self, *secrets: str, has_outbox=False, has_schedule=False) -> None:
        self.app = app = App(secrets=secrets, large_values="large")

        @app.function(sealed=True, keep_steps=True)
        def order(text: str) -> str:
            while True:
                match app.receive("do"):
                    case "step":
                        app.step(lambda: text)
                    case "publish":
                        app.publish("state", "packed")
                    case "restart":
                        app.restart(text)
                    case "read":
                        app.receive("note")
                    case "end":
                        return text

        self.order = order
        if has_schedule:
            app.function(sealed=True, name="report", every="1h")(lambda: "done")
        if has_outbox:
            self.engine, self.tables = sql.create_engine("sqlite:///shop.db"), sql.MetaData()
            self.outbox = Outbox(app, self.engine, self.tables)
