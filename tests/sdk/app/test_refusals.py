"""A refusal holds on each path to a new job, and comes before any effect."""

import asyncio
import gc
import json
import urllib.error
import urllib.request
from functools import partial

import pytest
from pydantic import BaseModel

import ritornello.sync
from ritornello.errors import (
    BadRequest,
    KeyConflict,
    LimitExceeded,
    Outcome,
    RitornelloError,
    RunParked,
)
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


def request(server, method, path, body):
    headers = {"Content-Type": "application/json"}
    sent = urllib.request.Request(server.url + path, json.dumps(body).encode(), headers)  # noqa: S310
    sent.method = method
    try:
        with urllib.request.urlopen(sent) as response:  # noqa: S310
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error)


def mailing(server, **options):
    app = ritornello.sync.App(server.url)
    return app, app.handler("mail", payload=str, **options)(lambda _session, _text: None)


def jobs_of(app):
    return sum(1 for _ in app.client().list("mail"))


@pytest.mark.parametrize("setting", ["in_order", "max_starts_per_minute_per_group"])
def test_a_job_needs_a_group_on_each_path(ritornello_server, setting):
    app, mail = mailing(ritornello_server, **{setting: 1})
    run = app.function(name="run", **{setting: 1})(lambda: None)

    def in_txn(*arguments):
        with app.client().txn() as txn:
            txn.new(*arguments)

    with ritornello_server.run(app):
        for start in (
            lambda: mail.new("a"),
            lambda: mail.new_many(["a"] * 300, group=lambda _: None),
            lambda: mail.options()._prepare("a"),  # as an outbox does
            lambda: in_txn(mail, "a"),
            run.start,
            lambda: run.start_many([()]),
            lambda: run.send("k", "hello", start=()),
        ):
            with pytest.raises(ValueError, match=f"has {setting}, so start its"):
                start()

        for start in (
            lambda: app.client().new("mail", '"a"', after=0),
            lambda: app.client().send(("mail", "k"), "hello", start='"a"'),
            lambda: in_txn("mail", '"a"'),
        ):
            with pytest.raises(BadRequest, match=f"has {setting}, so each job needs a `group`"):
                start()

        new = {"op": "new", "theme": "mail", "repeat_after": 0}
        for path, body in [
            ("/v1/themes/mail/sessions", {"repeat_after": 0}),
            ("/v1/txn", {"operations": [new]}),
            ("/v1/functions/run/runs", {}),
        ]:
            assert "needs a `group`" in request(ritornello_server, "POST", path, body)["detail"]

        shell = partial(Shell(ritornello_server.url), "sessions", "send", "mail/c", "hi")
        assert "needs a `group`" in shell("--start", '"a"').errors

        assert jobs_of(app) == 0
        assert mail.new("a", key="k", group="ann").result() is None
        app.client().pause_theme("mail")
        assert shell("--start", '"a"', "--group", "bob").status == 0
        assert app.client().get(("mail", "c")).group == "bob"


def test_a_policy_that_is_set_by_hand_stops_no_producer(ritornello_server):
    app, mail = mailing(ritornello_server)
    with ritornello_server.run(app):
        app.client().set_policy("mail", in_order=1)
        assert mail.new("a", key="k").result() is None


@pytest.mark.parametrize("position", [0, 200, 299])
@pytest.mark.parametrize("chunk_bytes", [10_000, 2**20])
def test_new_many_checks_all_sizes_first(ritornello_server, position, chunk_bytes):
    request(ritornello_server, "PATCH", "/v1/cluster/limits", {"chunk_bytes": chunk_bytes})
    app, mail = mailing(ritornello_server)
    texts = ["a"] * 300
    texts[position] = "x" * chunk_bytes
    with ritornello_server.run(app):
        with pytest.raises(LimitExceeded, match=f"at position {position} has") as caught:
            mail.new_many(texts, after="1h")
        assert (caught.value.outcome, caught.value.limit) == (Outcome.NOT_APPLIED, "chunk_bytes")
        assert jobs_of(app) == 0

        texts[position] = "x" * (chunk_bytes - len('""'))
        assert len(mail.new_many(texts, after="1h")) == 300


@pytest.mark.parametrize("group", ["", "g" * 101, 7, "\ud83d"])
def test_new_many_checks_all_groups_first(ritornello_server, group):
    app, mail = mailing(ritornello_server)
    with ritornello_server.run(app):
        with pytest.raises((ValueError, TypeError), match="position 299"):
            mail.new_many(["a"] * 299 + ["b"], after="1h", group={"a": "ann", "b": group}.get)
        assert jobs_of(app) == 0


@pytest.mark.parametrize(("operations", "count"), [(64, 300), (64, 100), (1, 5)])
def test_new_many_fits_its_transactions_to_the_limit(ritornello_server, operations, count):
    request(ritornello_server, "PATCH", "/v1/cluster/limits", {"txn_operations": operations})
    app, mail = mailing(ritornello_server)
    texts = [*map(str, range(count))]
    with ritornello_server.run(app):
        jobs = mail.new_many(texts, after="1h", group="ann")
        views = [*app.client().list("mail")]
        assert [view.id for view in views] == [job.id for job in jobs]
        assert [app.client().get(job.id).json() for job in jobs] == [[text] for text in texts]


@pytest.fixture
def start_all(ritornello_server, kind):
    """Starts a job or run of `mail` for each text in a list or dict."""
    app = ritornello.sync.App(ritornello_server.url)
    if kind.is_handler:
        mail = app.handler("mail", payload=str)(lambda _session, _text: None)
    else:
        mail = app.function(name="mail")(lambda _text: None)

    async def start(texts, **options):
        if kind.is_handler:
            begin = (mail.aio if kind.is_async else mail).new_many
        else:
            begin = (mail.aio if kind.is_async else mail).start_many
            is_keyed = isinstance(texts, dict)
            texts = dict(zip(texts, zip(texts.values()), strict=True)) if is_keyed else zip(texts)
        if kind.is_async:
            return await begin(texts, after="1h", **options)
        return await asyncio.to_thread(begin, texts, after="1h", **options)

    return start


async def ids_in(server):
    async with server.client() as client:
        return [view.id async for view in client.list("mail")]


@pytest.mark.parametrize(
    ("limits", "count", "key", "text", "limit"),
    [
        ({"chunk_bytes": 2**20}, 300, None, "x" * 2**20, "chunk_bytes"),
        ({"session_bytes": 10_000}, 300, "k", "x" * 10_000, "session_bytes"),
        ({"batch_bytes": 100_000}, 300, None, "x" * 100_000, "batch_bytes"),
        ({"key_bytes": 100}, 300, "é" * 51, "a", "key_bytes"),
        ({"chunk_bytes": 10_000, "txn_operations": 4}, 20, None, "x" * 10_000, "chunk_bytes"),
    ],
    ids=["chunk", "session", "batch", "key", "split page"],
)
async def test_a_bulk_start_checks_each_limit_first(
    ritornello_server, start_all, limits, count, key, text, limit
):
    request(ritornello_server, "PATCH", "/v1/cluster/limits", limits)
    keyed = dict.fromkeys(map(str, range(count)), "a") | {key: text}
    with pytest.raises(LimitExceeded, match=f"at position {count} has") as caught:
        await start_all(keyed if key else [*keyed.values()])
    assert (caught.value.outcome, caught.value.limit) == (Outcome.NOT_APPLIED, limit)
    assert await ids_in(ritornello_server) == []


async def test_a_bulk_start_checks_each_group_first(ritornello_server, start_all):
    with pytest.raises(ValueError, match="position 300"):
        await start_all(["a"] * 300 + ["g" * 101], group=lambda text: text)
    assert await ids_in(ritornello_server) == []


async def test_an_invalid_option_of_a_bulk_start_causes_no_warning(start_all, recwarn):
    with pytest.raises(ValueError, match="priority is 70000"):
        await start_all(["a"], priority=70_000)
    gc.collect()
    assert not [warning for warning in recwarn if "txn" in str(warning.message)]


@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("limit", [{"txn_operations": 50}, {"batch_bytes": 65_536}], ids=str)
async def test_a_bulk_start_splits_refused_pages(ritornello_server, start_all, limit, is_keyed):
    request(ritornello_server, "PATCH", "/v1/cluster/limits", limit)
    keyed = dict.fromkeys(map(str, range(150)), "x" * 2_000)
    jobs = await start_all(keyed if is_keyed else [*keyed.values()], group="ann")
    assert len(jobs) == 150
    assert await ids_in(ritornello_server) == [job.id for job in jobs]


def test_new_many_never_says_not_applied_after_a_job(ritornello_server):
    app, mail = mailing(ritornello_server, max_sessions=200)
    with ritornello_server.run(app):
        with pytest.raises(RitornelloError, match="it may have been done") as caught:
            mail.new_many(["a"] * 300, after="1h")
        assert caught.value.outcome is Outcome.UNKNOWN
        assert jobs_of(app) > 0


def test_a_conflict_in_new_many_starts_no_job(ritornello_server):
    app, mail = mailing(ritornello_server)
    with ritornello_server.run(app):
        mail.new("b", key="299", after="1h")
        with pytest.raises(KeyConflict) as caught:
            mail.new_many({str(number): "a" for number in range(300)}, after="1h")
        assert (caught.value.outcome, jobs_of(app)) == (Outcome.NOT_APPLIED, 1)


def test_new_many_refuses_one_model(ritornello_server):
    class Letter(BaseModel):
        to: str

    app = ritornello.sync.App()
    mail = app.handler("mail")(lambda _session, _letter: None)
    with ritornello_server.run(app), pytest.raises(TypeError, match="use `new` for one"):
        mail.new_many(Letter(to="ada"))


@pytest.mark.parametrize("way", ["new", "new_many", "txn", "outbox", "child", "explicit", "many"])
def test_a_sealed_run_enqueues_a_job_only_explicitly(ritornello_server, way):
    app = ritornello.sync.App(secrets=["00" * 32])
    mail = app.handler("mail", payload=str)(lambda _session, _text: None)

    def enqueue(card: str) -> None:
        if way == "new":
            mail.new(card, after="1h")
        elif way == "new_many":
            mail.new_many([card], after="1h")
        elif way == "outbox":
            mail.options()._prepare(card)
        else:
            with app.client().txn() as txn:
                txn.new(mail, card, after="1h")

    @app.function(sealed=True)
    def pay(card: str) -> None:
        if way == "explicit":
            app.step(mail.new, card, after="1h")
        elif way == "many":
            (job,) = app.step(mail.new_many, [card], after="1h")
            assert job.created
        elif way == "child":
            mail.new(card, after="1h")
        else:
            app.step(enqueue, card)

    with ritornello_server.run(app):
        run = pay.start("4242")
        is_allowed = way in {"explicit", "many"}
        if is_allowed:
            run.result()
        else:
            with pytest.raises(RunParked, match=r"use app\.step\(<lambda>\.new"):
                run.result()
        assert jobs_of(app) == is_allowed
