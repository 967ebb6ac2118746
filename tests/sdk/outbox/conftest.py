"""Shops with each library and database."""

from functools import partial
from itertools import count

import pytest

from ritornello.outbox import relay, relay_scheduler
from tests.sdk.django.projects import postgresql, sqlite
from tests.sdk.outbox.shops import each, with_django, with_sqlalchemy
from tests.support import mariadb, pgpool
from tests.support.postgres import new_database


@pytest.fixture(scope="session", name="mariadb")
def mariadb_server():
    import pymysql

    pymysql.install_as_MySQLdb()  # for Django
    with mariadb.serving() as running:
        yield running


@pytest.fixture(scope="session")
def pgpool_server():
    with pgpool.serving() as running:
        yield running


@pytest.fixture(name="pgpool")
def pgpool_that_has_caught_up(pgpool_server):
    pgpool_server.catch_up()
    return pgpool_server


@pytest.fixture
def database(request, tmp_path):
    """Makes an empty database of a kind. Returns its URL, and its entry for `DATABASES`."""
    numbers = count()

    def make(kind):
        if kind == "sqlite":
            path = tmp_path / f"shop-{next(numbers)}.db"
            return f"sqlite:///{path}", sqlite(path)
        server = request.getfixturevalue(kind)
        name = new_database(server, "LATIN1") if kind == "postgres" else server.new_database()
        if kind == "mariadb":
            return server.url(name), postgresql(server, name, ENGINE="django.db.backends.mysql")
        return server.url(name, "postgresql+psycopg"), postgresql(server, name)

    return make


@pytest.fixture(params=each("sqlite", "postgres", "mariadb"))
def opened(request, database, ritornello_server, monkeypatch):
    """Opens the shop of a parameter from `each`."""
    monkeypatch.setattr(relay_scheduler, "_POLL_S", 0.02)
    monkeypatch.setattr(relay, "_FUNCTION_PAUSE_S", 0.02)
    library, kind = request.param
    url, entry = database(kind)
    if library == "django":
        return partial(with_django, ritornello_server.url, {"default": entry})
    return partial(with_sqlalchemy, ritornello_server.url, url)
