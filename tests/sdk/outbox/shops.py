"""A program with an outbox, for each library. Its cluster is real: no test kit runs the app."""

import json
from contextlib import contextmanager
from unittest.mock import patch

import pytest

import ritornello.sync
from ritornello.common.names import OUTBOX_THEME
from tests.sdk.apps import connections_of
from tests.support.waiting import until_sync


class RolledBack(Exception):
    pass


def each(*kinds):
    """Parameters for each library with these kinds of databases."""
    found = []
    for kind in kinds:
        for library in ("sqlalchemy", "django"):
            marks = [] if kind == "sqlite" else [pytest.mark.needs(kind)]
            found.append(pytest.param((library, kind), marks=marks, id=f"{library}-{kind}"))
    return found


class Shop:
    """Subclasses have `transaction`, which can be nested, `start`, `insert` and `sql`."""

    def __init__(self, app):
        self.app = app
        self.client = app.client()

        @app.function(keep=0)
        def pay(what):
            pass

        @app.function(in_order=True)
        def post(what):
            pass

        self.pay, self.post = pay, post

    def rows(self, column="function"):
        query = f"SELECT {column} FROM ritornello_outbox WHERE function <> '' ORDER BY id"  # noqa: S608
        return [one for (one,) in self.sql(query)]

    def runs(self, function="pay"):
        """The first argument of each run, in the order of their starts."""
        found = [self.client.get(one.id) for one in self.client.list(function)]
        return [json.loads(one.chunks[0])["args"][0] for one in found]

    def settled(self, function="pay"):
        until_sync(lambda: not self.rows())
        return self.runs(function)

    def table(self):
        """The table as a relay sees it."""
        return self.app.hooks[0]._table()

    def receipts(self):
        return [*self.client.list(OUTBOX_THEME)]


class AlchemyShop(Shop):
    def __init__(self, app, url, **how):
        import sqlalchemy
        from sqlalchemy.orm import Session

        from ritornello.sqlalchemy import Outbox

        super().__init__(app)
        self.engine, self.metadata = sqlalchemy.create_engine(url, **how), sqlalchemy.MetaData()
        self.outbox = Outbox(app, self.engine, self.metadata)
        self.metadata.create_all(self.engine)
        self.session = Session(self.engine)

    def transaction(self):
        session = self.session
        return session.begin_nested() if session.in_transaction() else session.begin()

    def start(self, function, *args):
        self.outbox.start_on_commit(self.session, function, *args)

    def insert(self, row):
        with self.engine.begin() as connection:
            connection.execute(self.metadata.tables["ritornello_outbox"].insert(), row)

    def sql(self, query):
        with self.engine.begin() as connection:
            result = connection.exec_driver_sql(query)
            return result.all() if result.returns_rows else []

    def close(self):
        self.outbox.close()
        self.session.close()
        self.engine.dispose()


class DjangoShop(Shop):
    def transaction(self):
        from django.db import transaction

        return transaction.atomic()

    def start(self, function, *args):
        from ritornello.django import start_on_commit

        start_on_commit(function, *args)

    def insert(self, row):
        from ritornello.django.models import OutboxRow

        OutboxRow.objects.create(**row)

    def sql(self, query):
        from django.db import connection

        with connection.cursor() as cursor:
            cursor.execute(query)
            return cursor.fetchall() if cursor.description else []


class _Closing(ritornello.Hooks):
    @contextmanager
    def attempt(self, _):
        from django.db import connections

        try:
            yield
        finally:
            connections.close_all()


@contextmanager
def with_sqlalchemy(cluster, url, engine=None, **how):
    app = ritornello.sync.App(cluster, **how)
    shop = AlchemyShop(app, url, **engine or {})
    try:
        yield shop
    finally:
        shop.close()
        connections_of(app).close()


@contextmanager
def with_django(cluster, databases, **how):
    from tests.sdk.django.projects import in_this_process

    with in_this_process(**databases):
        from django.test import override_settings

        from ritornello.django import outbox

        app = ritornello.sync.App(cluster, **how)
        with (
            override_settings(RITORNELLO={"OUTBOXES": [*databases]}),
            patch.object(outbox, "project_app", lambda: app),
        ):
            outbox.relay_scheduler_of.cache_clear()
            couriers = [outbox.relay_scheduler_of(one) for one in databases]
            try:
                for one in couriers:
                    app.add_hooks(one)
                app.add_hooks(_Closing())
                yield DjangoShop(app)
            finally:
                for one in couriers:
                    one.stop()
                outbox.relay_scheduler_of.cache_clear()
                connections_of(app).close()
