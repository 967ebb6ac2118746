"""Writes and drains the rows of an outbox by hand."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from ritornello.outbox import relay
from tests.sdk.outbox.shops import RolledBack


def write(shop, what, **columns):
    """Commit a row that no relay is told about."""
    start = json.dumps({"format": 1, "call": {"function": "pay", "args": [what]}})
    row = {"uid": what, "function": "pay", "lane": what, "created_ms": 0, "start": start} | columns
    values = ", ".join(f"'{one}'" for one in row.values())
    shop.sql(f"INSERT INTO ritornello_outbox ({', '.join(row)}) VALUES ({values})")  # noqa: S608


def drain(shop, *, dies=False):
    """Do the work of a relay. It can die between its start of runs and its deletion of rows."""
    table, before = shop.table(), shop.runs()
    delete = table.delete

    def watched(uids):
        runs = shop.runs()
        assert len(runs) == len({*runs})  # or the relay might never end
        if dies and runs != before:
            raise RolledBack
        delete(uids)

    table.delete = watched
    with suppress(RolledBack), ThreadPoolExecutor() as threads:
        threads.submit(table.serve, relay.Relay(shop.app, table).drain).result()
