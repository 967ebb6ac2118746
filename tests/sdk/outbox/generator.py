"""Random transactions in processes that die and hang, while cluster and database are killed.

    python -m tests.sdk.outbox.generator --seeds 100 --database mariadb

Each transaction writes an order for each run that it starts. In the end, each order must have had
exactly one run, in the order of its group. A seed fixes the plan, but not the timing.

With `--clusters 2`, the processes use two clusters that share the table.
"""

import argparse
import logging
import multiprocessing
import os
import random
import signal
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, product
from unittest.mock import patch

from sqlalchemy import Engine, MetaData, Pool, create_engine, event, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

import ritornello.sync
from ritornello.outbox import marks
from ritornello.sqlalchemy import Outbox
from ritornello.testing import Cluster
from tests.sdk.apps import connections_of
from tests.sdk.functions.working import in_background
from tests.sdk.outbox.shops import RolledBack
from tests.support import mariadb, pgpool, postgres
from tests.support.waiting import until_sync

_SERVERS = {"postgres": postgres, "mariadb": mariadb, "pgpool": pgpool}
_PSYCOPG = "postgresql+psycopg"
_ROUNDS = 3
_WRITERS = 3
_TRANSACTIONS = 6
_POINTS = (
    (Engine, "before_cursor_execute"),
    (Engine, "after_cursor_execute"),
    (Engine, "commit"),
    (Pool, "checkin"),  # just after a commit
)
# No cluster is lost here, so no mark needs to expire. On a busy machine, one could.
_lasting_marks = patch.object(marks, "_LASTS_S", 3600)


def _app(urls, seen):
    app = ritornello.sync.App(urls)

    @app.function(keep=0, in_order=True, repeat_ms=100)
    def deliver(order: int):
        run = ritornello.current_run()
        seen[urls[0], run.id] = run.group, order  # an attempt may be repeated, but keeps the id

    return app, deliver


@_lasting_marks
def _write(seed, urls, url, group, first):
    """The life of a web process. It hangs at some points, and dies at one."""
    logging.disable()
    chance, fate = random.Random(seed), random.Random(f"{seed} fate")
    is_in_relay, left = fate.random() < 0.7, count(fate.randrange(60), -1)

    def point(*_):
        if fate.random() < 0.02:
            time.sleep(0.2)
        is_main = threading.current_thread() is threading.main_thread()
        if is_main != is_in_relay and next(left) == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    for target, name in _POINTS:
        event.listen(target, name, point)
    app, deliver = _app(urls, {})
    engine, orders = create_engine(url), count(first)
    outbox = Outbox(app, engine, MetaData())

    def fill(session, depth):
        for _ in range(chance.randint(1, 3)):
            if depth < 2 and chance.random() < 0.4:
                with suppress(RolledBack), session.begin_nested():
                    fill(session, depth + 1)
            else:
                order = next(orders)
                session.execute(text("INSERT INTO orders VALUES (:order)"), {"order": order})
                outbox.start_on_commit(session, deliver.options(group=group), order)
        if chance.random() < 0.25:
            raise RolledBack

    for _ in range(_TRANSACTIONS):
        with suppress(RolledBack, DBAPIError), Session(engine) as session, session.begin():
            fill(session, 0)
        time.sleep(chance.random() / 20)
    time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def _working(apps):
    with ExitStack() as workers:
        for app in apps:
            workers.enter_context(in_background(app.worker()))
        yield


@_lasting_marks
def check(seed, clusters, url, disturb):
    """Run one seed in an empty database. Returns the number of orders."""
    chance, seen = random.Random(seed), {}
    engine, metadata = create_engine(url, pool_pre_ping=True), MetaData()
    relaying = [_app(cluster.urls, seen)[0] for cluster in clusters]
    for app in relaying:
        Outbox(app, engine, metadata)
    executing = [_app(cluster.urls, seen)[0] for cluster in clusters]  # leave rows to the writers
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(
        ["ritornello.sqlalchemy", "ritornello.testing", "psycopg", "sqlalchemy.dialects.postgresql"]
    )

    def column(query):
        with engine.begin() as connection:
            return connection.scalars(text(f"/*NO LOAD BALANCE*/ {query}")).all()

    metadata.create_all(engine, checkfirst=False)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE orders (number integer)"))
    try:
        with _working(executing):
            for turn in range(_ROUNDS):
                writers = [
                    processes.Process(
                        target=_write,
                        args=(
                            chance.random(),
                            clusters[(turn + one) % len(clusters)].urls,
                            url,
                            str(one),
                            10**4 * turn + 1000 * one,
                        ),
                    )
                    for one in range(_WRITERS)
                ]
                for one in writers:
                    one.start()
                time.sleep(0.1 + chance.random() / 2)
                match (seed + turn) % 4:
                    case 0:
                        disturb()
                    case 1:
                        clusters[0].restart(0)
                for one in writers:
                    one.join()
                    assert one.exitcode == -signal.SIGKILL
                    one.close()
            with _working(relaying):
                until_sync(
                    lambda: not column("SELECT id FROM ritornello_outbox WHERE function <> ''")
                )
                until_sync(lambda: not any([*app.client().list("deliver")] for app in executing))
        orders = column("SELECT number FROM orders ORDER BY number")
    finally:
        engine.dispose()
        for app in (*relaying, *executing):
            connections_of(app).close()
    assert sorted(order for _, order in seen.values()) == orders, f"seed {seed}"
    for cluster, group in product(clusters, map(str, range(_WRITERS))):
        runs = [run for (address, _), run in seen.items() if address == cluster.urls[0]]
        own = [order for one, order in runs if one == group]
        assert own == sorted(own), f"seed {seed}"
    return len(orders)


def plan(server):
    """The URL of an empty database in a server, and what to do to that server."""
    if isinstance(server, mariadb.MariaDB):
        return server.url(server.new_database()), server.restart
    if isinstance(server, pgpool.Pgpool):
        return server.url(server.new_database(), _PSYCOPG), server.lag
    return server.url(postgres.new_database(server), _PSYCOPG), server.restart


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--database", choices=_SERVERS, default="postgres")
    parser.add_argument("--clusters", type=int, default=1)
    given = parser.parse_args()
    with _SERVERS[given.database].serving() as database, ExitStack() as stack:
        nodes = [stack.enter_context(Cluster(nodes=1)) for _ in range(given.clusters)]
        for number in range(given.first, given.first + given.seeds):
            print(f"seed {number}: {check(number, nodes, *plan(database))} orders", flush=True)  # noqa: T201
