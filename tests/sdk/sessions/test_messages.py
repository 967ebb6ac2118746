"""A verdict deletes only the messages that the handler has received, and an end always ends."""

import asyncio
import random
from contextlib import AsyncExitStack, suppress
from copy import deepcopy
from itertools import islice

import pytest

import ritornello
import ritornello.sync
from ritornello import Finish, Options, Park, Remove, Store, WorkerOptions
from ritornello.errors import SessionNotFound
from tests.api.processes import processes
from tests.sdk.apps import connections_of
from tests.sdk.functions.working import in_a_task
from tests.sdk.proxy import proxy
from tests.sdk.transport.nodes import kill
from tests.sdk.unreceived import parked
from tests.support.profiles import SEED
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.live

ANN = ("chat", "ann")


@pytest.fixture
def client(ritornello_server, ritornello_sync_client):
    """A client whose conversation with Ann has the message "first"."""
    ritornello_server.clock.freeze()
    ritornello_sync_client.send(ANN, "said", "first", start="old")
    return ritornello_sync_client


def one_turn(client, verdict, *, reads="receive", later=False, start=None):
    """Let a worker handle Ann's session once. With `later`, a message comes meanwhile."""
    worker = ritornello.sync.Worker(client, concurrency=1)
    outcomes = []
    worker.on_handled(outcomes.append)

    @worker.handler("chat")
    def chat(session):
        worker.stop()
        if reads:
            assert session.receive() if reads == "receive" else session.messages
        if later:
            client.send(ANN, "said", "later", start=start)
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


@pytest.mark.parametrize("verdict", [Remove(), Finish("bye", keep=60)], ids=repr)
def test_a_later_message_with_start_begins_a_new_session(client, caplog, verdict):
    ended = one_turn(client, verdict, later=True, start="new")
    assert state_of(client) == ("ready", b"new", [b"later"])
    if isinstance(verdict, Finish):
        assert client.get(ended.session_id).data == b"bye"
    assert not warnings_in(caplog)


@pytest.mark.quick
def test_a_later_message_without_start_is_parked_and_the_result_stays(client):
    outcome = one_turn(client, Finish("receipt", keep=60), later=True)
    assert (outcome.verdict, outcome.error) == (Finish("receipt", keep=60), None)
    assert state_of(client)[:2] == ("done", b"receipt")
    assert parked(client) == [("said", b"later")]


def test_a_second_checkout_makes_no_second_order(client):
    one_turn(client, Remove(), later=True)
    assert not list(client.list("chat"))
    assert parked(client) == [("said", b"later")]


@pytest.mark.parametrize("reads", [None, "messages"])
@pytest.mark.parametrize("verdict", [Remove(), Finish()], ids=repr)
def test_unreceived_messages_are_sent_again_or_parked(client, verdict, reads):
    client.send(ANN, "said", "second", start="new")
    one_turn(client, verdict, reads=reads, later=True)
    assert state_of(client) == ("ready", b"new", [b"second", b"later"])
    assert parked(client) == [("said", b"first")]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_acquired_session_keeps_its_unread_messages(client, in_transaction):
    with client.acquire("chat") as session:
        if in_transaction:
            with client.txn() as txn:
                txn.remove(session)
        else:
            session.remove()
    assert parked(client) == [("said", b"first")]


def test_logging_all_messages_does_not_cover_those_after_a_loop(client):
    client.send(ANN, "said", "second")
    with client.acquire("chat") as session:
        assert [message.data for message in session.messages] == [b"first", b"second"]
        next(iter(session.receive()))
        session.remove()
    assert parked(client) == [("said", b"second")]


def test_a_resumed_session_covers_the_messages_that_it_has_received(client):
    session = client.acquire("chat").__enter__()
    client.send(ANN, "said", "second")
    with client.resume(session.id, session.epoch) as resumed:
        assert [message.data for message in resumed.receive()] == [b"first", b"second"]
        resumed.remove()
    session.__exit__(ValueError, ValueError(), None)
    assert parked(client) == []


READS = {
    "a whole loop": (list, 3),
    "a loop over a slice": (lambda got: [*got[:2]], 2),
    "truth": (bool, 3),
    "length": (len, 3),
    "nothing": (lambda _: None, 3),
    "the first": (lambda got: got[0], 1),
    "the last": (lambda got: got[-1], 3),
    "a slice": (lambda got: got[:2], 2),
    "backwards": (lambda got: next(reversed(got)), 3),
    "the first, and a copy": (lambda got: (got[0], deepcopy(got)), 3),
    "a slice beyond the last": (lambda got: got[3:], 0),
}


@pytest.mark.parametrize("verdict", [Remove(), Store("1h")], ids=repr)
@pytest.mark.parametrize(("read", "count"), READS.values(), ids=READS)
def test_receive_covers_the_messages_that_were_reached(client, verdict, read, count):
    client.send(ANN, "said", "second")
    client.send(ANN, "said", "third")

    def handle(session):
        read(session.receive())
        return verdict

    assert one_turn(client, handle).error is None
    rest = [b"first", b"second", b"third"][count:]
    if verdict == Remove():
        assert [data for _, data in parked(client)] == rest
    else:
        assert state_of(client) == ("ready" if rest and count else "stored", b"old", rest)


def test_an_end_in_a_loop_over_a_slice_keeps_the_rest_of_the_slice(client):
    client.send(ANN, "said", "second")
    with client.acquire("chat") as session:
        for _ in session.receive()[:2]:
            session.remove()
            break
    assert parked(client) == [("said", b"second")]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_store_after_a_break_changes_nothing(client, in_transaction):
    def handle():
        with client.acquire("chat") as session:
            for _ in session.receive():
                break
            if in_transaction:
                with client.txn() as txn:
                    txn.replace(session, "new")
                    txn.store(session)
            else:
                session.store(state="new")

    with pytest.raises(ValueError, match="was left at message 0"):
        handle()
    assert state_of(client) == ("parked", b"old", [b"first"])


def loop_over(messages, chance, handled):
    """Handle messages in a loop, which may be left before or after one of them."""
    for message in messages:
        if chance.random() < 0.1:
            return message
        if chance.random() < 0.05:
            raise KeyError
        handled.append(message.data)
        if chance.random() < 0.1:
            break
    return None


def random_turn(session, chance):
    """Give a verdict. Returns the data of the messages that the program has meant to delete."""
    handled = []
    in_hand = None
    match chance.choice(["look", "loop", "slice", "slices", "index", "length"]):
        case "look":
            assert len(session.messages) == len([*session.messages])
        case "loop":
            in_hand = loop_over(session.receive(), chance, handled)
        case "slice":
            in_hand = loop_over(session.receive()[: chance.randint(0, 4)], chance, handled)
        case "slices":
            in_hand = loop_over(session.receive()[:4][:-1], chance, handled)
        case "index":
            handled.append(session.receive()[0].data)
        case "length":
            messages = session.receive()
            handled += [messages[index].data for index in range(len(messages) // 2 + 1)]

    if chance.random() < 0.5:
        session.store(0)
        return handled
    session.remove()
    return [*handled, in_hand.data] if in_hand else handled  # like "bye", it has caused the end


def test_each_message_is_handled_once_or_kept(ritornello_sync_client):
    client = ritornello_sync_client
    chance = random.Random(SEED)
    sent = []
    handled = []
    for turn in range(120):
        key = ("chat", str(turn))
        for position in range(chance.randint(1, 6)):
            sent.append(b"%d" % len(sent))
            start = chance.choice(["", None]) if position else ""
            client.send(key, "said", sent[-1], start=start)
        with suppress(KeyError, ValueError), client.take(key) as session:
            handled += random_turn(session, chance)

    pending = [one.data for view in client.list("chat") for one in client.get(view.id).messages]
    assert sorted([*handled, *pending, *(data for _, data in parked(client))]) == sorted(sent)


@pytest.mark.parametrize("verdict", [Remove(), Store("1h")], ids=repr)
@pytest.mark.parametrize(
    "take", [lambda got: got[:0], lambda got: list(islice(got, 0))], ids=["slice", "loop"]
)
def test_a_handler_that_has_room_for_no_message_keeps_them(client, verdict, take):
    def handle(session):
        take(session.receive())
        return verdict

    assert one_turn(client, handle).error is None
    if verdict == Remove():
        assert parked(client) == [("said", b"first")]
    else:
        assert state_of(client) == ("stored", b"old", [b"first"])


@pytest.mark.parametrize("verdict", [Store("1h"), Store()], ids=repr)
def test_after_receive_a_later_message_gets_its_own_turn(client, caplog, verdict):
    assert one_turn(client, verdict, later=True).error is None
    assert state_of(client) == ("ready", b"old", [b"later"])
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
    one_turn(client, verdict, later=True, start="new")
    assert state_of(client)[1:] == (b"old", [b"first", b"later"])


def test_received_messages_come_again_after_a_pause_of_the_group(ritornello_sync_client):
    client = ritornello_sync_client
    client.new("chat", "old", key="ann", group="shop", after=0)
    client.send(ANN, "said", "first")
    assert one_turn(client, Store("1h", pause_group=True)).error is None
    assert state_of(client)[1:] == (b"old", [b"first"])


def test_a_transaction_covers_the_received_messages(client):
    with client.acquire("chat") as session:
        session.receive()
        client.send(ANN, "said", "later")
        with client.txn() as txn:
            txn.replace(session, "answered")
            txn.store(session, "1h")
    assert state_of(client) == ("ready", b"answered", [b"later"])


def test_a_later_message_does_not_abort_a_transaction(client):
    def remove(session):
        with client.txn() as txn:
            txn.new("orders", key="ann")
            txn.remove(session)

    assert one_turn(client, remove, later=True).error is None
    assert [view.key for view in client.list("orders")] == ["ann"]
    assert parked(client) == [("said", b"later")]


def test_a_transaction_can_give_the_key_to_a_session_of_its_own(client):
    with client.acquire("chat") as session, client.txn() as txn:
        session.receive()
        client.send(ANN, "said", "later", start="new")
        txn.remove(session)
        txn.new("chat", "next stage", key="ann")
    assert state_of(client) == ("ready", b"next stage", [b"later"])


@pytest.mark.parametrize(
    ("verdict", "operation", "start"), [(Remove(), "remove", "old"), (Store(), "store", None)]
)
def test_a_lost_answer_neither_repeats_nor_drops_a_message(
    ritornello_server, client, verdict, operation, start
):
    with ritornello_server.faults.drop(of=operation) as fault:
        assert one_turn(client, verdict, later=True, start=start).error is None
    assert fault.happened == 1
    assert state_of(client) == ("ready", b"old", [b"later"])


def test_without_receive_a_stored_session_sleeps_on(client):
    one_turn(client, Store("1h"), reads="messages", later=True)
    assert state_of(client) == ("stored", b"old", [b"first", b"later"])


def test_a_later_message_is_no_failure_of_finish_with_seen(client):
    outcome = one_turn(client, Finish(seen=1), reads="messages", later=True)
    assert (outcome.verdict, outcome.error) == (Store(seen=1), None)
    assert state_of(client) == ("ready", b"old", [b"first", b"later"])
    assert isinstance(one_turn(client, Finish(seen=1), reads="messages").verdict, Park)


def test_a_failure_with_seen_is_a_failure(ritornello_server, client):
    one_turn(client, Store(cause="failed", reason="no model", seen=1), reads="messages")
    view = client.get(ANN)
    assert [(entry.cause, entry.reason) for entry in view.history] == [("failed", "no model")]
    assert view.due_ms < ritornello_server.clock.now_ms + 60_000


def test_a_result_is_kept_for_a_day(ritornello_server, client):
    one_turn(client, Finish("bye"))
    ritornello_server.clock.advance("23h")
    assert client.get(ANN).data == b"bye"
    ritornello_server.clock.advance("2h")
    assert not list(client.list(ANN[0]))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("how", ["plain", "prefetch", "batch"])
def test_each_message_of_an_app_is_received_once_or_parked(ritornello_server, is_async, how):
    """Many sessions end together. Half of them begin without messages, like most sessions."""
    app = ritornello.sync.App(ritornello_server.url)
    client = app.client()
    received = []

    def end(sessions):
        for session in sessions if how == "batch" else [sessions]:
            if session.data == b"job":
                client.send(session.id, "during", session.key)
            for message in session.receive():
                received.append(message.data)
                break
        return Remove()

    async def end_async(sessions):
        return await asyncio.to_thread(end, sessions)

    view = app.aio if is_async else app
    options = {"batch": 10} if how == "batch" else {}
    view.handler("chat", **options)(end_async if is_async else end)

    keys = [str(number) for number in range(10)]
    texts = [f"{key}.{part}".encode() for key in keys for part in range(3)]
    for key in keys:
        client.new("chat", "job", key=key, after=0)
    for text in texts:
        client.send(("chat", f"talk {text[:1].decode()}"), "said", text, start="talk")
    with app.working(2, prefetch=4 if how == "prefetch" else 0):
        until_sync(lambda: len(received) >= len(texts) and not list(client.list("chat")))
    assert sorted(received) == texts
    assert sorted(parked(client)) == [("during", key.encode()) for key in keys]
    connections_of(app).close()


async def test_conversations_survive_killed_nodes_and_lost_answers(tmp_path):
    """Each turn copies its messages to a transcript, in one transaction with its verdict."""
    chance = random.Random(1)
    sent = {f"user-{number}": [] for number in range(6)}

    async def chat(session):
        messages = session.receive()[: chance.randint(1, 20)]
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


def test_a_slice_that_is_only_tested_is_not_received(ritornello_server):
    app, handled = ritornello.sync.App(), []

    @app.handler("talk")
    def talk(session):
        messages = session.receive()
        handled.extend(message.name for message in messages[:2])
        assert not [*messages[10:]]
        return ritornello.Store(after=0) if messages[2:] else None

    with ritornello_server.run(app) as running:
        app.client().new("talk", key="k", after="1m")
        app.client().pause_theme("talk")
        for name in "abcdef":
            app.client().send(("talk", "k"), name)
        app.client().resume_theme("talk")
        running.advance("2m")
    assert handled == [*"abcdef"]
