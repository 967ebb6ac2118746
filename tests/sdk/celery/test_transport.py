"""Sending and receiving, with Celery and kombu in this process."""

import asyncio
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import aiohttp
import pytest
import trustme
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

from ritornello.sync import Client
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server
from tests.sdk.celery.conftest import broker_url, closing_clients
from tests.sdk.celery.receiving import THEME, receive
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.live


def test_a_task_is_a_session_with_its_id_and_name(client, app):
    for _ in range(4):
        app.send_task("mail.send", ["東京"], task_id="t")
    sessions = list(client.list(THEME))
    assert [one.key for one in sessions] == ["t", "t/2", "t/3", None]
    assert {one.group for one in sessions} == {"mail.send"}
    with app.connection() as connection:
        for message in receive(connection, 4):
            assert message.decode()[0] == ["東京"]
            message.ack()
    assert not list(client.list(THEME))


def test_queues_with_similar_names_stay_apart(app):
    names = [
        "build:default",
        "build-default",
        "build/default",
        "_bindings",
        "東京",
        "大阪",
        "x" * 200,
    ]
    for name in names:
        app.send_task(name, queue=name)
    with app.connection() as connection:
        for name in names:
            assert connection.default_channel.queue_declare(name, passive=True).message_count == 1
            assert connection.default_channel.basic_get(name).headers["task"] == name


@pytest.mark.parametrize(
    ("form", "prefix"),
    [
        ("ritornello://{}//", "celery"),
        ("Ritornello://{}/shop/", "shop"),
        ("ritornello://127.0.0.1:1/shop; ritornello://{};", "shop"),
        ("ritornello://127.0.0.1:1/shop;{}/shop", "shop"),
    ],
)
def test_urls_as_people_write_them(client, url, make_app, form, prefix):
    make_app(form.format(url.removeprefix("ritornello://"))).send_task("a")
    assert client.theme(f"{prefix}.celery").ready == 1


def test_a_date_without_a_zone_is_utc_as_for_the_worker(client, url, make_app):
    due = datetime.now(UTC) + timedelta(days=30)
    app = make_app(url, timezone="Asia/Tokyo")
    app.send_task("a", eta=due.replace(tzinfo=None))
    app.send_task("a", eta=due.isoformat())
    app.send_task("a", countdown=30 * 86_400)
    times = [one.due_ms / 1000 for one in client.list(THEME)]
    assert times == [pytest.approx(due.timestamp(), abs=600)] * 3


@pytest.mark.parametrize(("first", "order"), [(None, [0, 5, 9]), ("High", [9, 5, 0])])
def test_priorities(url, make_app, first, order):
    app = make_app(url, broker_transport_options={"first_priority": first})
    for priority in (5, None, 9):
        app.send_task("a", priority=priority)
    with app.connection() as connection:
        assert [one.properties["priority"] for one in receive(connection, 3)] == order


def test_prefetched_tasks_keep_their_place_if_their_worker_stops_or_dies(ritornello_server, app):
    names = list("abcdef")
    for name in names:
        app.send_task(name)
        ritornello_server.clock.advance(1)
    with app.connection() as stopping:
        receive(stopping, 2, prefetch=2)

    with app.connection() as dying, app.connection() as connection:
        assert dying.default_channel.basic_get("celery").headers["task"] == "a"
        ritornello_server.clock.advance(31, heartbeats=False)
        assert [message.headers["task"] for message in receive(connection, 6)] == names


def test_verdicts(ritornello_server, client, app):
    ritornello_server.clock.freeze()
    client.new(THEME, "not from Celery", key="foreign", priority=0, after=0)
    for name in ("rejected", "requeued", "prefetched", "left"):
        app.send_task("a", task_id=name)
    with app.connection() as connection:
        messages = receive(connection, 3, prefetch=3)
        assert client.get((THEME, "left")).phase == "ready"
        messages[0].reject()
        messages[1].requeue()
        while len(messages) < 5:
            connection.drain_events(timeout=PATIENCE_S)
    again = {one.headers["id"]: one.delivery_info["redelivered"] for one in messages[3:]}
    assert again == {"requeued": True, "left": False}
    causes = {one.key: [cause.cause for cause in one.history] for one in client.list(THEME)}
    assert causes == {
        "foreign": ["parked"],
        "rejected": ["parked"],
        "requeued": ["failed", "shutdown"],
        "prefetched": ["shutdown"],
        "left": ["shutdown"],
    }
    app.send_task("a", task_id="delayed", countdown=3600)
    with app.connection() as connection:
        Queue("celery")(connection).delete(if_empty=True)
        with pytest.raises(OperationalError, match="if_unused"):
            Queue("celery")(connection).delete(if_unused=True)
    assert app.control.purge() == 3
    assert {one.key for one in client.list(THEME)} == {"foreign", "rejected", "delayed"}


def test_a_sender_finds_the_bindings_of_other_processes(client, url, app):
    feeds = Exchange("feeds", "topic")
    with Connection(url) as connection:
        Queue("all", feeds, "feed.#")(connection).declare()
        Queue("news", feeds, "*.news")(connection).declare()
    with app.connection() as connection:
        publish = connection.Producer().publish
        publish("a", exchange="feeds", routing_key="feed.news")
        Queue("news", feeds, "*.news")(connection).queue_unbind()
        publish("b", exchange="feeds", routing_key="feed.news")
        with pytest.raises(OperationalError, match="no queue is bound to the exchange 'feeds'"):
            publish("c", exchange="feeds", routing_key="mail.news")
    assert [client.theme(f"celery.{one}").ready for one in ("all", "news")] == [2, 1]


@pytest.mark.parametrize(
    ("binding", "matching", "others"),
    [
        ("order.#", ["order", "order.paid", "order.a.b"], ["orders", "", "my.order"]),
        ("#.paid", ["paid", "order.paid"], ["unpaid", "paid.late"]),
        ("a.#.z", ["a.z", "a.b.c.z"], ["az", "a.b"]),
        ("*.paid", ["order.paid"], ["paid", "a.b.paid"]),
        ("*", ["order"], ["", "a.b"]),
        ("#", ["", "a.b"], []),
        ("a+*", ["a+*"], ["aa", "a+"]),
    ],
)
def test_topics_match_as_in_amqp(app, binding, matching, others):
    queue = Queue("some", Exchange("feeds", "topic"), binding)
    with app.connection() as connection:
        Queue("all", queue.exchange, "#")(connection).declare()
        queue(connection).declare()
        for key in [*others, *matching]:
            connection.Producer().publish([key], exchange="feeds", routing_key=key)
        assert [one.decode()[0] for one in iter(queue(connection).get, None)] == matching


def test_a_queue_that_is_deleted_or_unbound_gets_no_more_copies(client, app):
    names = ("kept", "deleted", "unbound", "unbound-with-none")
    with app.connection() as connection:
        channel = connection.default_channel
        for name in names:
            Queue(name, Exchange("orders"))(channel).declare()
        channel.queue_delete("deleted")
        channel.queue_unbind("unbound", "orders")
        channel.queue_unbind("unbound-with-none", "orders", None)
        connection.Producer().publish("a", exchange="orders")
    assert [client.theme(f"celery.{name}").ready for name in names] == [1, 0, 0, 0]


def test_a_deleted_exchange_loses_its_bindings_but_no_task(client, url, app):
    orders = Exchange("orders")
    with Connection(url) as connection:
        Queue("old", orders)(connection).declare()
    with app.connection() as connection:
        publish = connection.Producer().publish
        orders(connection).delete(if_unused=True)
        publish("a", exchange="orders")
        orders(connection).delete()
        with pytest.raises(OperationalError, match="no queue is bound"):
            publish("b", exchange="orders")
        Queue("new", orders)(connection).declare()
        publish("c", exchange="orders")
    assert [client.theme(f"celery.{name}").ready for name in ("old", "new")] == [1, 1]


def test_a_conditional_deletion_spares_a_task_that_arrives_meanwhile(client, app, monkeypatch):
    with app.connection() as connection:
        queue = Queue("celery")(connection)
        app.send_task("a")
        monkeypatch.setattr(queue.channel, "_size", lambda _: 0)  # as it was a moment ago
        queue.delete(if_empty=True)
    assert client.theme(THEME).ready == 1


def test_a_queue_that_may_have_workers_is_not_deleted_as_unused(client, app):
    with app.connection() as connection:
        queue = Queue("mail", Exchange("orders"))(connection)
        queue.declare()
        with pytest.raises(OperationalError, match="if_unused"):
            queue.delete(if_unused=True)
        connection.Producer().publish("a", exchange="orders")
    assert client.theme("celery.mail").ready == 1


def test_a_parked_member_of_a_group_warns_of_its_chord(client, app):
    app.send_task("a", task_id="member", group_id="g")
    app.send_task("a", task_id="single")
    with app.connection() as connection:
        for message in receive(connection, 2):
            message.reject()
    warns = {
        one.key: "send the chord again" in one.history[-1].reason for one in client.list(THEME)
    }
    assert warns == {"member": True, "single": False}


@pytest.mark.quick
def test_a_lost_answer_does_not_double_a_task(ritornello_server, client, app):
    app.send_task("first")
    with ritornello_server.faults.drop(of="new") as fault:
        app.send_task("second")
        assert fault.is_over
    assert [one.group for one in client.list(THEME)] == ["first", "second"]


def test_kombu_does_not_repeat_a_task_whose_outcome_is_unknown(ritornello_server, client, app):
    app.send_task("first")
    ritornello_server.faults.withhold(100, of="new")
    with pytest.raises(OperationalError, match="may have been stored"):
        app.send_task("second", timeout=2)
    assert [one.group for one in client.list(THEME)] == ["first", "second"]


def test_celery_does_not_repeat_a_link_whose_outcome_is_unknown(ritornello_server, client, app):
    @app.task(shared=False)
    def start(): ...

    app.send_task("first")
    with ritornello_server.faults.withhold(of="new"), suppress(OperationalError):
        start.apply(link=app.signature("link", timeout=2))
    assert [one.group for one in client.list(THEME)] == ["first", "link"]


def test_a_closed_channel_or_cancelled_consumer_keeps_no_task(client, app):
    app.send_task("a")
    with app.connection() as connection:
        channel = connection.channel()
        assert channel.basic_get("celery")
        channel.close()
        until_sync(lambda: client.theme(THEME).ready)

        consumer = connection.Consumer(Queue("celery"), on_message=pytest.fail)
        consumer.consume()
        until_sync(lambda: client.theme(THEME).active)
        consumer.cancel()

        def is_back():
            with pytest.raises(TimeoutError):
                connection.drain_events(timeout=0.01)
            return client.theme(THEME).ready

        until_sync(is_back)


def test_a_consumer_that_is_refused_does_not_wait_in_silence(tmp_path, make_app, monkeypatch):
    token = new_token()
    tokens = entry(token, "shop", '["operate"]', 'themes = ["celery.allowed"]')
    with in_a_thread(server(tmp_path, tokens=tokens)) as node:
        app = make_app(broker_url(node.url).replace("//", f"//:{token}@"))
        with app.connection() as connection:
            # As if the token had lost its right just after the queue got its defaults.
            monkeypatch.setattr(connection.connection.broker.client._core, "rest", Mock())
            Queue("forbidden")(connection).consume(callback=pytest.fail)
            with pytest.raises(OperationalError, match="hands out no tasks"):
                connection.drain_events(timeout=PATIENCE_S)


def test_only_a_revocation_for_all_workers_is_kept(client, app):
    for name in ("all", "some", "pattern"):
        app.send_task("a", task_id=name, countdown=3600)
    app.control.revoke([*map(str, range(300)), "all"])  # more than one page of marks
    app.control.revoke("some", destination=["worker@shop"])
    app.control.revoke("pattern", pattern="worker@*", matcher="glob")
    phases = {one.key: one.phase for one in client.list(THEME)}
    assert phases == {"all": "ready", "some": "stored", "pattern": "stored"}
    assert [one.name for one in client.get((THEME, "all")).messages] == ["revoked"]


def test_a_sender_waits_only_with_tasks_that_it_has_just_revoked(app, monkeypatch):
    from ritornello.celery import queues

    pauses = []
    monkeypatch.setattr(queues, "_HEAD_START_S", 3600)
    monkeypatch.setattr(queues, "revocations", queues._Revocations())
    monkeypatch.setattr(queues, "time", SimpleNamespace(sleep=pauses.append))
    app.control.revoke_by_stamped_headers({"order": "7"})
    app.send_task("a", stamped_headers=["order"], order="7")
    assert len(pauses) == 1
    app.control.revoke("named")
    app.send_task("a", task_id="other")
    assert len(pauses) == 1
    app.send_task("a", task_id="named")
    assert len(pauses) == 2


def test_a_health_check_fails_without_a_cluster(ritornello_server, app):
    connection = app.connection(connect_timeout=0.2)
    with ritornello_server.faults.refuse(), pytest.raises(OperationalError) as error:
        connection.ensure_connection(max_retries=0)
    assert "Ritornello" in str(error.value)
    assert isinstance(error.value.__cause__, connection.connection_errors)  # so workers retry


def test_a_worker_holds_only_one_task_that_has_seen_two_deaths(ritornello_server, client, app):
    ritornello_server.clock.freeze()
    for _ in range(3):
        app.send_task("a")
    for _ in range(2):
        with app.connection() as connection:
            receive(connection, 3, prefetch=3)
            client.pause_theme(THEME)
            ritornello_server.clock.advance(120, heartbeats=False)
            with pytest.raises(connection.connection_errors, match="has lost its tasks"):
                connection.drain_events(timeout=PATIENCE_S)
        ritornello_server.clock.advance(120)
        client.resume_theme(THEME)
    with app.connection() as connection:
        messages = receive(connection, 1)
        until_sync(lambda: client.theme(THEME).stored == 2)
        messages[0].ack()
        until_sync(lambda: client.theme(THEME).active == 0)
        ritornello_server.clock.advance(5)
        connection.drain_events(timeout=PATIENCE_S)
        until_sync(lambda: client.theme(THEME).stored == 1)


async def take_all_and_disconnect(url):
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"{url}/v1/operate", protocols=["ritornello.json.v1"]) as socket,
    ):
        await socket.send_json({"op": "acquire", "themes": [THEME], "count": 10})
        while "sessions" not in await socket.receive_str():
            pass


def test_a_disconnection_counts_as_a_death_and_a_shutdown_does_not(ritornello_server, client, app):
    ritornello_server.clock.freeze()
    for _ in range(3):
        app.send_task("a")
    for _ in range(3):
        with app.connection() as connection:
            receive(connection, 3, prefetch=3)

    for _ in range(2):
        asyncio.run(take_all_and_disconnect(ritornello_server.url))
        until_sync(lambda: not client.theme(THEME).active)
        ritornello_server.clock.advance(120)
    with app.connection() as connection:
        receive(connection, 1, prefetch=3)
        until_sync(lambda: client.theme(THEME).stored == 2)


def queue(**options):
    return {"task_queues": [Queue("celery", **options)]}


def transport(**options):
    return {"broker_transport_options": options}


@pytest.mark.parametrize(
    ("settings", "call", "cause"),
    [
        ({}, {"args": ["x" * 12_580_000]}, "was not stored.*16 MiB.*Store large arguments"),
        ({}, {"eta": "tomorrow"}, "must be a datetime"),
        ({"result_backend": "rpc://"}, {}, "result backend rpc://"),
        ({"task_queue_max_priority": 9}, {}, "first_priority"),
        (queue(message_ttl=5), {}, "x-message-ttl"),
        (queue(queue_arguments={"x-dead-letter-exchange": "dead"}), {}, "parked"),
        (queue(exchange=Exchange("all", "fanout")), {}, "Broadcast"),
        (queue(exchange=Exchange("all", "headers")), {}, "type headers"),
        (transport(global_keyprefix="staging"), {}, "path of the broker's URL"),
        (transport(queue_order_strategy="priority"), {}, "take turns"),
        (transport(first_priority="0"), {}, '"high" or "low"'),
        ({"broker_use_ssl": {"cert_reqs": ssl.CERT_NONE}}, {}, "always checks"),
        ({"broker_url": "ritornello://127.0.0.1:1/0"}, {}, "such as /shop"),
        ({"broker_url": "ritornello://127.0.0.1:1/a;127.0.0.1:1/b"}, {}, "different paths"),
        ({"broker_url": "ritornello://127.0.0.1:1;redis://127.0.0.1:1"}, {}, "one Ritornello"),
        ({"broker_url": "ritornello://127.0.0.1:1;127.0.0.1:1/b"}, {}, "first of the"),
        (queue(exchange=Exchange("all", "topic"), auto_delete=True), {}, "would fill up"),
        ({}, {"countdown": 20 * 365 * 86_400}, "ten years"),
    ],
    ids=range(18),
)
def test_what_cannot_be_kept_is_refused(client, url, make_app, settings, call, cause):
    with pytest.raises(OperationalError, match=cause):
        make_app(url, **settings).send_task("a", **call)
    assert not list(client.list(THEME))


def test_durable_queues_for_commands_and_events_are_refused_by_their_setting(url, make_app):
    app = make_app(url, control_queue_durable=True, control_queue_exclusive=False)
    with pytest.raises(OperationalError, match="control_queue_durable: remove it"):
        app.control.ping()

    app = make_app(url, event_queue_durable=True, event_queue_exclusive=False)
    with app.connection() as connection, pytest.raises(OperationalError, match="event_queue_dur"):
        app.events.Receiver(connection).queue(connection).declare()


def test_tls_and_a_token_that_is_limited_to_themes(tmp_path, make_app):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    themes = ["celery", "_bindings", "_notices.celery.pidbox", "_notices.reply.celery.pidbox"]
    token = new_token()
    tokens = entry(token, "shop", '["operate"]', f"themes = {[f'shop.{one}' for one in themes]}")
    secured = server(tmp_path, tokens=tokens, authority=authority)
    # If the node stopped first, its loop could end while a socket awaits TLS's closing message.
    with in_a_thread(secured) as node, closing_clients():
        url = broker_url(node.url) + "/shop"
        tls = {"ca_certs": str(tmp_path / "ca.pem")}
        with pytest.raises(OperationalError, match="ritornello://:TOKEN@HOST"):
            make_app(url, broker_use_ssl=tls).send_task("a")
        app = make_app(url.replace("//", f"//:{token}@"), broker_use_ssl=tls)
        assert token not in Connection(url.replace("//", f"//{token}@")).as_uri()
        with pytest.raises(ValueError, match=r"//\*\*\*@"):
            Client(app.conf.broker_url)
        app.send_task("a", task_id="secure", countdown=3600)
        assert app.control.revoke("secure", reply=True, timeout=0.01) == []
        with app.connection() as connection:
            assert token not in connection.as_uri()
            assert receive(connection, 1)[0].headers["id"] == "secure"
        with pytest.raises(OperationalError, match=r"not for shop\.other"):
            app.send_task("a", queue="other")


def test_a_task_that_reaches_only_some_queues_may_have_been_stored(tmp_path, make_app):
    token = new_token()
    tokens = entry(token, "shop", '["operate"]', 'themes = ["celery._bindings", "celery.allowed"]')
    with in_a_thread(server(tmp_path, tokens=tokens)) as node:
        app = make_app(broker_url(node.url).replace("//", f"//:{token}@"))
        with app.connection() as connection:
            feeds = Exchange("feeds", "topic")(connection)
            feeds.declare()
            Queue("allowed", feeds, "news")(connection).queue_bind()
            Queue("forbidden", feeds, "#")(connection).queue_bind()
            for key, result in (("news", "may have been stored"), ("other", "was not stored")):
                with pytest.raises(OperationalError, match=result):
                    connection.Producer().publish("a", exchange="feeds", routing_key=key)
