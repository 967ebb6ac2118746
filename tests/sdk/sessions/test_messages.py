"""A verdict covers only the messages that the handler got."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

import ritornello
import ritornello.sync
from ritornello import Finish, Options, Park, Remove, Store, WorkerOptions
from ritornello.errors import SessionNotFound, TxnAborted, UnseenMessages
from tests.api.processes import processes
from tests.sdk.functions.working import in_a_task
from tests.sdk.proxy import proxy
from tests.sdk.transport.nodes import kill
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live

ANN = ("chat", "ann")


@pytest.fixture
def client(ritornello_server, ritornello_sync_client):
    """A client whose conversation with Ann has the message "first"."""
    ritornello_server.clock.freeze()
    ritornello_sync_client.send(ANN, "said", "first", start="old")
    return ritornello_sync_client


def one_turn(client, verdict, *, reads="receive", late=False, start=None):
    """Let a worker handle Ann's session once. With `late`, a message comes meanwhile."""
    worker = ritornello.sync.Worker(client, concurrency=1)
    outcomes = []
    worker.on_handled(outcomes.append)

    @worker.handler("chat")
    def chat(session):
        worker.stop()
        if reads:
            assert session.receive() if reads == "receive" else session.messages
        if late:
            client.send(ANN, "said", "late", start=start)
        if isinstance(verdict, Exception):
            raise verdict
        return verdict(session) if callable(verdict) else verdict

    worker.run()
    (outcome,) = outcomes
    return outcome


def state_of(client):
    view = client.get(ANN)
    return view.phase, view.data, [message.data for message in view.messages]


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "ritornello"]


@pytest.mark.parametrize("reads", ["receive", "messages"])
@pytest.mark.parametrize("verdict", [Remove(), Finish("bye", keep=60)], ids=repr)
def test_a_late_message_with_start_begins_a_new_session(client, caplog, verdict, reads):
    ended = one_turn(client, verdict, reads=reads, late=True, start="new")
    assert state_of(client) == ("ready", b"new", [b"late"])
    if isinstance(verdict, Finish):
        assert client.get(ended.session_id).data == b"bye"
    assert not warnings_in(caplog)


@pytest.mark.parametrize("verdict", [Remove(), Finish(), Store("1h"), Store()], ids=repr)
def test_after_receive_a_late_message_gets_its_own_turn(client, caplog, verdict):
    assert one_turn(client, verdict, late=True).error is None
    assert state_of(client) == ("ready", b"old", [b"late"])
    assert [entry.cause for entry in client.get(ANN).history] == ["requested"]
    assert not warnings_in(caplog)


def test_a_stored_conversation_wakes_for_a_message_or_its_time(ritornello_server, client):
    one_turn(client, Store("30m", "it waits for Ann"))
    assert state_of(client) == ("stored", b"old", [])
    assert client.send(ANN, "said", "second") == 1
    one_turn(client, Store("30m"))

    ritornello_server.clock.advance("30m")
    with client.acquire("chat") as session:
        assert session.receive() == ()
        session.remove()
    assert not list(client.list("chat"))


@pytest.mark.parametrize(
    "verdict",
    [
        ValueError(),
        Store(seen=0),  # refused, because it contradicts `receive`
        Park(),
        Store(cause="failed"),
        Store(cause="shutdown"),
        Store(60, pause_group=True),
    ],
    ids=repr,
)
def test_received_messages_come_again_after_unfinished_work(client, verdict):
    one_turn(client, verdict, late=True, start="new")
    assert state_of(client)[1:] == (b"old", [b"first", b"late"])


def test_received_messages_come_again_after_a_pause_of_the_group(ritornello_sync_client):
    client = ritornello_sync_client
    client.new("chat", "old", key="ann", group="shop", after=0)
    client.send(ANN, "said", "first")
    assert one_turn(client, Store("1h", pause_group=True)).error is None
    assert state_of(client)[1:] == (b"old", [b"first"])


def test_a_transaction_covers_the_received_messages(client):
    with client.acquire("chat") as session:
        session.receive()
        client.send(ANN, "said", "late")
        with pytest.raises(TxnAborted, match="a later message"), client.txn() as txn:
            txn.remove(session)
        with client.txn() as txn:
            txn.replace(session, "answered")
            txn.store(session, "1h")
    assert state_of(client) == ("ready", b"answered", [b"late"])


def test_a_transaction_that_a_message_aborts_is_no_failure(client, caplog):
    client.set_policy("chat", max_attempts=1)

    def remove(session):
        with client.txn() as txn:
            txn.remove(session)

    outcome = one_turn(client, remove, late=True)
    assert state_of(client) == ("ready", b"old", [b"first", b"late"])
    assert (type(outcome.verdict), outcome.error, caplog.text) == (Store, None, "")


def test_the_fourth_abort_in_a_row_is_a_failure(client, caplog):
    def remove(session):
        with client.txn() as txn:
            txn.remove(session)

    # A completed delivery resets the count.
    for verdict in (remove, Store(), remove, remove, remove):
        assert one_turn(client, verdict, late=True).error is None

    client.set_policy("chat", max_attempts=1)
    assert isinstance(one_turn(client, remove, late=True).error, TxnAborted)
    assert client.get(ANN).phase == "parked"
    assert "Send them with `start`" in caplog.text


def test_a_hook_gets_the_verdict_that_was_applied(client):
    assert one_turn(client, Remove(), late=True).verdict == Store()
    assert one_turn(client, Remove()).verdict == Remove()


def test_resent_messages_are_not_called_deleted(client, caplog):
    one_turn(client, Remove(), reads=None, late=True, start="new")
    (warning,) = warnings_in(caplog)
    assert ("begin a new session" in warning, "deleted" in warning) == (True, False)


def test_a_transaction_can_give_the_key_to_a_session_of_its_own(client):
    with client.acquire("chat") as session, client.txn() as txn:
        client.send(ANN, "said", "late", start="new")
        txn.remove(session)
        txn.new("chat", "next stage", key="ann")
    assert state_of(client) == ("ready", b"next stage", [b"late"])


@pytest.mark.parametrize(
    ("verdict", "operation", "start"),
    [(Remove(), "remove", "old"), (Remove(), "remove", None), (Store(), "store", None)],
)
def test_a_lost_answer_neither_repeats_nor_drops_a_message(
    ritornello_server, client, verdict, operation, start
):
    with ritornello_server.faults.drop(of=operation) as fault:
        assert one_turn(client, verdict, late=True, start=start).error is None
    assert fault.happened == 1
    assert state_of(client) == ("ready", b"old", [b"late"])


def test_without_receive_a_stored_session_sleeps_on(client):
    one_turn(client, Store("1h"), reads="messages", late=True)
    assert state_of(client) == ("stored", b"old", [b"first", b"late"])


def test_a_late_message_is_no_failure_of_finish_with_seen(client):
    assert one_turn(client, Finish(seen=1), reads="messages", late=True).error is None
    assert state_of(client) == ("ready", b"old", [b"first", b"late"])
    assert isinstance(one_turn(client, Finish(seen=1), reads="messages").error, UnseenMessages)


def test_a_failure_with_seen_is_a_failure(ritornello_server, client):
    one_turn(client, Store(cause="failed", reason="no model", seen=1), reads="messages")
    view = client.get(ANN)
    assert [(entry.cause, entry.reason) for entry in view.history] == [("failed", "no model")]
    assert view.due_ms < ritornello_server.clock.now_ms + 60_000


@pytest.mark.parametrize(
    ("verdict", "how", "words", "times"),
    [
        (Remove(), {"reads": "messages", "late": True}, "dropped 1 message", 2),
        (Remove(), {"reads": None}, "did not read", 1),
        (Finish("bye"), {}, "`keep` is 0", 1),
        (Finish("bye", keep=60), {"late": True}, "result of its `Finish` is dropped", 1),
    ],
)
def test_what_a_verdict_drops_is_logged(client, caplog, verdict, how, words, times):
    for _ in range(2):
        one_turn(client, verdict, **how)
        client.send(ANN, "said", "again", start="")
    assert [words in text for text in warnings_in(caplog)] == [True] * times


def test_what_a_transaction_drops_is_logged(client, caplog):
    with client.acquire("chat") as session, client.txn() as txn:
        assert session.messages
        client.send(ANN, "said", "late")
        txn.remove(session)
    (warning,) = warnings_in(caplog)
    assert f"session {session.id} of theme chat has ended, and dropped 1 message" in warning


def test_a_run_does_not_begin_again_for_a_late_message(ritornello_server, caplog, shown):
    app = ritornello.sync.App(ritornello_server.url)

    @app.function(keep="1h")
    def ship() -> str:
        app.step(lambda: ship.send("order-1", "paid", start=()))
        return "shipped"

    with ritornello_server.run(app):
        ship.send("order-1", "paid", start=())
        assert ship.get("order-1").result() == "shipped"
        assert [view.phase for view in app.client().list("ship")] == ["done"]
    assert not warnings_in(caplog)
    assert "dropped 2 message(s)" in str(shown[0].message)


async def test_conversations_survive_killed_nodes_and_lost_answers(tmp_path):
    """Each turn copies its messages to a transcript, in one transaction with its verdict."""
    chance = random.Random(1)
    sent = {f"user-{number}": [] for number in range(6)}

    async def chat(session):
        messages = session.receive()
        await asyncio.sleep(chance.random() / 20)
        if chance.random() < 1 / 7:
            raise ValueError("the model does not answer")
        async with client.txn() as txn:
            txn.append(("transcript", session.key), b"".join(said.data for said in messages))
            chance.choice((txn.remove, txn.store))(session)

    async def talk(user):
        while not faults.done():
            text = b"%d " % len(sent[user])
            await client.send(("chat", user), "said", text, start="")
            sent[user].append(text)
            await asyncio.sleep(chance.random() / 20)

    async def inject_faults():
        for _ in range(2):
            for _ in range(8):
                await asyncio.sleep(0.2)
                for cable in cables:
                    cable.drop()
            await kill(cluster, (await client.cluster()).leader or "node-1")

    async def has_messages(user):
        try:
            return bool((await client.get(("chat", user))).messages)
        except SessionNotFound:
            return False

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        cluster, *_ = await enter(processes(tmp_path, 3))
        cables = [await enter(proxy(node.http_port)) for node in cluster.nodes.values()]
        urls = [f"http://127.0.0.1:{cable.port}" for cable in cables]
        client = await enter(ritornello.Client(urls, options=Options(timeout_s=PATIENCE_S)))
        await client.set_policy("chat", repeat_ms=0, lease_ms=3000)
        for user in sent:
            await client.new("transcript", key=user, after="1d")
        for _ in range(2):
            worker = ritornello.Worker(client, options=WorkerOptions(failures_max=None))
            worker.handler("chat")(chat)
            await enter(in_a_task(worker))

        faults = asyncio.ensure_future(inject_faults())
        await asyncio.gather(faults, *map(talk, sent))

        for user, texts in sent.items():
            async with asyncio.timeout(PATIENCE_S):
                while await has_messages(user):  # noqa: ASYNC110 - there is no event
                    await asyncio.sleep(0.05)
            assert (await client.get(("transcript", user))).data == b"".join(texts) != b""
