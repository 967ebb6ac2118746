import asyncio
import gc
import multiprocessing
import subprocess
import sys
from contextlib import suppress

import pytest

import ritornello
from ritornello.errors import RunParked
from tests.sdk.functions.working import in_a_task
from tests.sdk.outbox.shops import RolledBack, with_sqlalchemy
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


@pytest.fixture
def shop(ritornello_server, tmp_path):
    with with_sqlalchemy(ritornello_server.url, f"sqlite:///{tmp_path}/shop.db") as found:
        yield found


def test_connections_and_scoped_sessions_start_runs(shop):
    from sqlalchemy.orm import Session, scoped_session, sessionmaker

    with shop.engine.connect() as connection:
        shop.outbox.start_on_commit(connection, shop.pay, "rolled back")
        connection.rollback()
        shop.outbox.start_on_commit(connection, shop.pay, 1)
        connection.commit()
        assert shop.settled() == [1]
    shop.outbox.close()
    with shop.engine.begin() as connection, Session(connection) as session:
        shop.outbox.start_on_commit(session, shop.pay, 2)
        session.commit()
    assert shop.settled() == [1, 2]
    shop.outbox.close()
    scoped = scoped_session(sessionmaker(shop.engine))
    shop.outbox.start_on_commit(scoped, shop.pay, 3)
    scoped.commit()
    assert shop.settled() == [1, 2, 3]


def test_a_session_with_two_databases_rolls_back_its_start(shop):
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import Session

    orders = create_engine("sqlite://")
    binds = {shop.metadata.tables["ritornello_outbox"]: shop.engine}
    with Session(orders, binds=binds) as session, session.begin():
        with suppress(RolledBack), session.begin_nested():
            session.execute(text("SELECT 1"))
            shop.outbox.start_on_commit(session, shop.pay, "rolled back")
            raise RolledBack
        shop.outbox.start_on_commit(session, shop.pay, "committed")
    orders.dispose()

    assert shop.settled() == ["committed"]


def test_a_wrong_session_is_refused(shop):
    from sqlalchemy import create_engine
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

    tenant = shop.engine.execution_options(schema_translate_map={None: "ann"})
    for engine in (create_engine("sqlite://"), tenant):
        with Session(engine) as session, pytest.raises(ValueError, match="an Outbox for each"):
            shop.outbox.start_on_commit(session, shop.pay, 1)
        engine.dispose()
    with pytest.raises(TypeError, match=r"await outbox\.astart_on_commit"):
        shop.outbox.start_on_commit(AsyncSession(), shop.pay, 1)
    with pytest.raises(TypeError, match="call start_on_commit"):
        asyncio.run(shop.outbox.astart_on_commit(shop.session, shop.pay, 1))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_has_its_own_relay(shop):
    def commit(number):
        with shop.transaction():
            shop.start(shop.pay, number)
        shop.settled()

    def child():
        shop.engine.dispose(close=False)
        commit(2)

    commit(1)  # the relay's thread exists now, and a fork does not copy it
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    shop.outbox.close()
    process.join()

    assert (process.exitcode, shop.runs()) == (0, [1, 2])


def test_in_a_test_the_run_exists_after_the_commit(shop, ritornello_server):
    from sqlalchemy import create_engine
    from sqlalchemy.orm import Session

    def post(where, key):
        shop.outbox.start_on_commit(where, shop.post.options(key=key, group="ann"), 1)

    engine = create_engine("sqlite://")  # not the outbox's
    shop.metadata.create_all(engine)
    with ritornello_server.run(shop.app):
        with engine.begin() as connection:
            post(connection, "connection")
        with engine.connect() as connection, connection.begin() as outer:
            with Session(connection, join_transaction_mode="create_savepoint") as session:
                post(session, "rolled back")
                session.rollback()
                post(session, "recipe")
                session.commit()
            outer.rollback()
        assert [one.key for one in shop.client.list("post")] == ["connection", "recipe"]
    engine.dispose()


@pytest.mark.parametrize(
    "driver",
    [
        "aiosqlite",
        pytest.param("asyncpg", marks=pytest.mark.needs("postgres")),
        pytest.param("psycopg", marks=pytest.mark.needs("postgres")),
    ],
)
def test_asyncio(driver, request, ritornello_server, tmp_path):
    from sqlalchemy import MetaData
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    from ritornello.sqlalchemy import Outbox

    url, server = f"sqlite+aiosqlite:///{tmp_path}/shop.db", None
    if driver != "aiosqlite":
        server, name = map(request.getfixturevalue, ("postgres", "postgres_database"))
        url = server.url(name, f"postgresql+{driver}")
    app, metadata = ritornello.App(ritornello_server.url), MetaData()
    engine = create_async_engine(url, pool_pre_ping=False)
    outbox, paid = Outbox(app, engine, metadata), []

    @app.function
    async def pay(number: int):
        await app.step(paid.append, number)

    async def commit(number):
        async with AsyncSession(engine) as session, session.begin():
            await outbox.astart_on_commit(session, pay.options(key=str(number)), number)

    async def main():
        async with engine.begin() as connection:
            await connection.run_sync(metadata.create_all)
        async with in_a_task(app.worker()):
            with suppress(RolledBack):
                async with engine.begin() as connection:
                    await outbox.astart_on_commit(connection, pay, 0)
                    raise RolledBack
            await commit(1)
            await asyncio.to_thread(until_sync, lambda: paid)
            await engine.dispose()
            if server is not None:
                await asyncio.to_thread(server.restart)
            async with engine.begin() as connection:
                await outbox.astart_on_commit(connection, pay, 2)
            await asyncio.to_thread(until_sync, lambda: 2 in paid)
        async with ritornello_server.run(app):
            await commit(3)
            await (await pay.get("3")).result()
        await engine.dispose()

    asyncio.run(main())

    assert paid == [1, 2, 3]


ENDS = """
import asyncio, atexit, sys, threading

atexit.register(lambda: print("ritornello-outbox" in [one.name for one in threading.enumerate()]))

from sqlalchemy import MetaData
from sqlalchemy.ext.asyncio import create_async_engine
import ritornello
from ritornello.sqlalchemy import Outbox

app, engine, metadata = ritornello.App(sys.argv[1]), create_async_engine(sys.argv[2]), MetaData()
outbox = Outbox(app, engine, metadata)

@app.function
async def pay():
    pass

async def main():
    async with engine.begin() as connection:
        await connection.run_sync(metadata.create_all)
        await outbox.astart_on_commit(connection, pay)
    async with ritornello.Client(sys.argv[1]) as client:
        while not [one async for one in client.list("pay")]:
            await asyncio.sleep(0.01)
    await engine.dispose()

asyncio.run(main())
"""


def test_a_program_can_end_without_close(ritornello_server, tmp_path):
    """Python 3.13.0 crashes if the relay's thread outlives the program."""
    url = f"sqlite+aiosqlite:///{tmp_path}/shop.db"
    command = [sys.executable, "-c", ENDS, ritornello_server.url, url]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603

    assert (ended.returncode, ended.stdout) == (0, "False\n"), ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.needs("postgres")
def test_alembic_creates_the_table(ritornello_server, postgres, postgres_database):
    import sqlalchemy
    from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    url = postgres.url(postgres_database, "postgresql+psycopg")
    with with_sqlalchemy(ritornello_server.url, url) as shop:
        shop.metadata.drop_all(shop.engine)
        with shop.engine.begin() as connection:
            context = MigrationContext.configure(connection)
            code = render_python_code(produce_migrations(context, shop.metadata).upgrade_ops)
            names = {"op": Operations(context), "sa": sqlalchemy}
            exec(f"if True:\n    {code}", names | vars(sqlalchemy.dialects))  # noqa: S102
            assert compare_metadata(context, shop.metadata) == []


def test_a_transaction_across_steps_parks_the_run(shop, ritornello_server):
    from ritornello.sqlalchemy import TransactionGuard

    app, done = shop.app, []
    app.add_hooks(TransactionGuard())

    def whole(name):
        with shop.engine.begin():
            done.append(name)

    def unfinished():
        shop.session.connection()

    @app.function
    def transfer(how: str):
        with shop.session as session, shop.engine.connect() as connection:
            app.step(whole, "before")
            {"session": session.begin, "connection": connection.begin}.get(how, list)()
            if how == "step":
                app.step(unfinished)
            app.step(whole, how)

    with ritornello_server.run(app):
        transfer.start("none").result()
        for how in ("session", "connection"):
            with pytest.raises(RunParked, match=r"open before the step whole.*in one step"):
                transfer.start(how).result()
        with pytest.raises(RunParked, match="unfinished has left a transaction"):
            transfer.start("step").result()

    assert done == ["before", "none", "before", "before", "before"]


@pytest.mark.parametrize("batch", [None, 2])
def test_a_handlers_transaction_ends_with_its_call(ritornello_server, tmp_path, batch):
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import scoped_session, sessionmaker

    from ritornello.sqlalchemy import TransactionGuard

    app = ritornello.sync.App(hooks=[TransactionGuard()])
    engine = create_engine(f"sqlite:///{tmp_path}/notes.db")
    db = scoped_session(sessionmaker(engine))
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE notes (note)"))

    @app.handler("notes", batch=batch, concurrency=1, max_attempts=2)
    def insert(_session, payload):
        note = payload[0] if batch else payload
        db.execute(text("INSERT INTO notes VALUES (:note)"), {"note": note})
        if note == "fails":
            raise ValueError
        if note == "commits":
            db.commit()

    with ritornello_server.run(app):
        for note, reason in (("fails", "ValueError"), ("forgets", "handler has left a transac")):
            with pytest.raises(RunParked, match=reason):
                insert.new(note).result()
            insert.new("commits", key=note).result()

    with engine.begin() as connection:
        assert connection.scalars(text("SELECT note FROM notes")).all() == ["commits"] * 2
    engine.dispose()


@pytest.mark.parametrize("place", ["step", "handler"])
@pytest.mark.parametrize("mistake", ["no commit", "no commit, collected", "read after commit"])
async def test_a_dropped_async_session_parks_at_once(ritornello_server, tmp_path, place, mistake):
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    from ritornello.sqlalchemy import TransactionGuard

    app = ritornello.App(hooks=[TransactionGuard()])
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/notes.db")
    commits = mistake == "read after commit"
    async with engine.begin() as connection:
        await connection.execute(text("CREATE TABLE notes (note)"))

    async def insert():
        db = AsyncSession(engine)
        await db.execute(text("INSERT INTO notes VALUES (1)"))
        if commits:
            await db.commit()
            await db.execute(text("SELECT 1"))
        if mistake == "no commit, collected":
            del db
            await asyncio.sleep(0.01)
            gc.collect()

    @app.handler("notes", max_attempts=2)
    async def handler(_session, _payload):
        await insert()

    @app.function
    async def function():
        await app.step(insert)

    async with ritornello_server.run(app):
        job = await (function.start() if place == "step" else handler.new("note"))
        with pytest.raises(RunParked, match="has left a transaction"):
            await job.result()

    assert engine.pool.checkedout() == 0
    async with engine.begin() as connection:
        deleted = await connection.execute(text("DELETE FROM notes"))  # needs the write lock
        assert deleted.rowcount == int(commits)
    await engine.dispose()


def test_a_failed_rollback_still_parks_at_once(shop, ritornello_server, monkeypatch):
    from sqlalchemy.orm import Session

    from ritornello.sqlalchemy import TransactionGuard

    app, sessions = ritornello.sync.App(hooks=[TransactionGuard()]), []
    monkeypatch.setattr(Session, "rollback", lambda _: 1 / 0)

    @app.handler("notes", max_attempts=2)
    def begin(_session, _payload):
        sessions.append(Session(shop.engine))
        sessions[-1].begin()

    with ritornello_server.run(app), pytest.raises(RunParked, match="has left a transaction"):
        begin.new("note").result()
    assert len(sessions) == 1


async def test_concurrent_steps_can_each_have_a_transaction(ritornello_server):
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    from ritornello.sqlalchemy import TransactionGuard

    app = ritornello.App(hooks=[TransactionGuard()])
    engine, meeting = create_async_engine("sqlite+aiosqlite://"), asyncio.Barrier(2)

    async def meet():
        async with AsyncSession(engine) as session, session.begin():
            await meeting.wait()

    @app.function
    async def both():
        await asyncio.gather(app.step(meet), app.step(meet))
        async with engine.begin():
            await app.step(print)

    async with ritornello_server.run(app):
        with pytest.raises(RunParked, match="open before the step print"):
            await (await both.start()).result()
    await engine.dispose()


def test_a_worker_does_not_take_the_receipt_for_a_run(shop, ritornello_server, caplog):
    caplog.set_level("INFO", "ritornello")
    with shop.transaction():
        shop.start(shop.pay, 1)
    shop.settled()
    shop.client.new("renamed", after="1h")

    with ritornello_server.run(shop.app):
        until_sync(lambda: "sleeping runs of" in caplog.text)

    assert "sleeping runs of renamed (1): " in caplog.text
