"""kombu's channel: turns the methods of AMQP into queues, bindings and notices."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4

from amqp.protocol import queue_declare_ok_t
from kombu.exceptions import OperationalError
from kombu.transport import base, virtual
from kombu.utils import json

from ritornello.celery import bindings, internals, large, notices, queues, receiving, refusals
from ritornello.celery.bindings import BROADCAST, Binding
from ritornello.celery.broker import Broker
from ritornello.celery.errors import MaybeStored, repeatable, sending
from ritornello.celery.inbox import Inbox
from ritornello.celery.queues import Envelope
from ritornello.celery.receiving import Delivery, Receiver
from ritornello.celery.refusals import refusal
from ritornello.runs.records import UNSTARTED

EXCHANGE_KINDS = frozenset({"direct", "topic", "fanout"})

_FAILED_CHORD = "If its group is a chord, Celery may have failed that: then send the chord again"
_LINK_TIMEOUT_S = 120.0  # Celery's four attempts to send a link would take this long
_DOUBT = "ritornello_doubt"  # the header that marks a link as possibly stored; it is never sent


class _Consumer(NamedTuple):
    tag: str
    callback: Callable[[virtual.Message], object]
    no_ack: bool


class Channel(virtual.Channel):
    def __init__(self, connection: virtual.Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self.broker: Broker = connection.broker
        self._inbox: Inbox = connection.inbox
        self._options = connection.client.transport_options
        self._temporary: dict[str, dict[str, Any]] = {}  # the arguments of queues with auto_delete
        self._listeners: dict[tuple[str, Binding], notices.Listener] = {}
        self._consumers_of: dict[str, _Consumer] = {}  # by queue
        self._receiver: Receiver | None = None
        self._prefetch = 0
        self._unsettled: dict[str, Delivery] = {}  # by tag

    # Declarations

    def exchange_declare(self, exchange: str = "", type: str = "direct", **options: Any) -> None:  # noqa: A002
        if type and type not in EXCHANGE_KINDS:
            raise refusal(f"the type {type} of {exchange!r}", "use direct, topic or fanout")
        refusals.check_arguments(f"the exchange {exchange!r}", options.get("arguments"))
        super().exchange_declare(exchange, type, **options)

    @repeatable()
    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:  # noqa: ARG002 - it always waits
        listening = [binding for name, binding in self._listeners if name == exchange]
        if not if_unused:
            bindings.clear(self.broker, exchange)
        elif listening or bindings.exist(self.broker, exchange):
            return

        for binding in listening:
            self._listeners.pop((exchange, binding)).close()
        self.state.exchanges.pop(exchange, None)

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    @repeatable()
    def queue_declare(self, queue: str = "", passive: bool = False, **options: Any) -> Any:
        queue = queue or f"amq.gen-{uuid4()}"
        arguments = options.get("arguments") or {}
        if internals.is_for_results(queue):
            raise refusal("the result backend rpc://", "use a database or Redis for results")
        if options.get("auto_delete") and not passive:
            # Only the queue's binding will tell whether it is for notices or for tasks.
            self._temporary[queue] = arguments
            return queue_declare_ok_t(queue, 0, 0)

        setting = None if passive else internals.durable_setting_of(queue)
        if setting:
            raise refusal(
                setting, "remove it; commands and events reach only running workers and monitors"
            )
        refusals.check_queue(queue, arguments, self._options)
        return queue_declare_ok_t(queue, self._size(queue), 0)

    @repeatable()
    def queue_bind(self, queue: str, exchange: str, routing_key: str = "", **_: Any) -> None:
        binding = Binding(self.typeof(exchange).type, routing_key or "", queue)
        if internals.is_control(exchange) or internals.is_events(exchange):
            self._listen(exchange, binding)
        elif binding.kind == "fanout":
            self._listen(exchange, binding)
            bindings.change(self.broker, exchange, BROADCAST, is_bound=True)
        elif binding.kind == "topic" and queue in self._temporary:
            raise refusal(f"auto_delete for {queue!r}", "the queue would fill up. Use Broadcast")
        elif exchange != internals.WORKER_EXCHANGE:
            # The exchange for single workers is left out: it would grow with each new host name.
            bindings.change(self.broker, exchange, binding, is_bound=True)
        self.state.binding_declare(queue, exchange, routing_key, None)

    def _listen(self, exchange: str, binding: Binding) -> None:
        if binding.queue not in self._temporary:
            raise refusal(
                f"the lasting queue {binding.queue!r} on the exchange {exchange!r}",
                "a broadcast reaches only running workers. Use kombu's Broadcast, or a topic "
                "exchange with the key # for queues that keep their tasks",
            )
        if (exchange, binding) not in self._listeners:
            listener = notices.Listener(self.broker, exchange, binding, self._inbox)
            self._listeners[exchange, binding] = listener

    def _listeners_of(self, queue: str) -> list[notices.Listener]:
        return [
            listener for (_, binding), listener in self._listeners.items() if binding.queue == queue
        ]

    @repeatable()
    def queue_unbind(self, queue: str, exchange: str, routing_key: str = "", **_: Any) -> None:
        binding = Binding(self.typeof(exchange).type, routing_key or "", queue)
        self.state.binding_delete(queue, exchange, routing_key)
        if (exchange, binding) in self._listeners:
            self._listeners.pop((exchange, binding)).close()
            return
        for variant in (binding._replace(kind="direct"), binding._replace(kind="topic")):
            bindings.change(self.broker, exchange, variant, is_bound=False)

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any
    ) -> None:
        if if_unused:
            raise refusal(
                f"if_unused for {queue!r}",
                "check `celery inspect active_queues` for its workers, and use if_empty",
            )
        # A conditional delete must not purge, because a task can arrive just after the check.
        if not if_empty:
            self._purge(queue)
        elif self._size(queue):
            return

        for exchange, routing_key, _ in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key)

    @repeatable()
    def _size(self, queue: str) -> int:
        return self.broker.client.theme(self.broker.queue_theme(queue)).ready

    @repeatable()
    def _purge(self, queue: str) -> int:
        return 0 if self._listeners_of(queue) else queues.purge(self.broker, queue)

    # Sending

    def basic_publish(
        self, message: Envelope, exchange: str, routing_key: str, **options: Any
    ) -> None:
        timeout_s = options.get("timeout") or options.get("confirm_timeout")
        if not internals.is_sending_link():
            self._publish(message, exchange or "", routing_key, timeout_s)
            return

        # Only the client can repeat a send safely. So give it all the time, and refuse Celery's
        # retries, which have the same `headers` object.
        headers = message["headers"]
        if _DOUBT in headers:
            raise MaybeStored(headers[_DOUBT])
        try:
            self._publish(message, exchange or "", routing_key, timeout_s or _LINK_TIMEOUT_S)
        except MaybeStored as error:
            headers[_DOUBT] = str(error)
            raise

    @sending()
    def _publish(
        self, message: Envelope, exchange: str, routing_key: str, timeout_s: float | None
    ) -> None:
        revoked = internals.revoked_by(exchange, message)
        self._inplace_augment_message(message, exchange, routing_key)

        # Workers forget revocations when they restart, so mark the sessions of the tasks too. Do
        # that first, because a mark that arrives just before a task's removal is parked.
        if revoked is not None:
            queues.revoke(self.broker, revoked)

        if not exchange:
            self._put(routing_key, message, timeout_s)
        elif exchange == internals.WORKER_EXCHANGE:
            self._put(internals.worker_queue(routing_key), message, timeout_s)
        elif internals.is_control(exchange):
            notices.send(self.broker, exchange, message)
        elif internals.is_events(exchange):
            notices.send_soon(self.broker, exchange, message)
        else:
            self._route(message, exchange, routing_key or "", timeout_s)

        if revoked is not None:
            queues.revocations.note(revoked)

    def _route(
        self, message: Envelope, exchange: str, routing_key: str, timeout_s: float | None
    ) -> None:
        matches = bindings.matching(self.broker, exchange, routing_key)
        if not matches:
            raise OperationalError(
                f"no queue is bound to the exchange {exchange!r} with the key {routing_key!r}, so "
                "the message would be lost: check the route, or start the queue's worker once"
            )

        if BROADCAST in matches:
            notices.send(self.broker, exchange, message)
        names = sorted({binding.queue for binding in matches if binding != BROADCAST})
        for count, queue in enumerate(names):
            with sending(is_partly_stored=count > 0):
                self._put(queue, message, timeout_s)

    def _put(self, queue: str, message: Envelope, timeout_s: float | None = None) -> None:
        if not queue:
            raise OperationalError("the message names no queue: give it a queue or a routing key")
        if message["properties"].get("expiration") and not message["headers"].get("expires"):
            raise refusal("the expiration of a message", "use `expires`, with task_protocol 2")
        is_high_first = refusals.first_priority(self._options) == "high"
        queues.put(self.broker, queue, message, timeout_s, is_high_first=is_high_first)

    # Receiving

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        if prefetch_size:
            raise refusal("prefetch_size", "use prefetch_count")
        self._prefetch = prefetch_count
        self._subscribe()

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **options: Any
    ) -> None:
        refusals.check_arguments(f"the consumer of {queue!r}", options.get("arguments"))
        listeners = self._listeners_of(queue)
        if not listeners:
            refusals.check_queue(queue, self._temporary.get(queue, {}), self._options)

        self._consumers_of[queue] = _Consumer(consumer_tag, callback, no_ack)
        for listener in listeners:
            listener.consume(partial(self._deliver_notice, queue))
        self._subscribe()

    def basic_cancel(self, consumer_tag: str) -> None:
        for queue, consumer in list(self._consumers_of.items()):
            if consumer.tag == consumer_tag:
                del self._consumers_of[queue]
                for listener in self._listeners_of(queue):
                    listener.consume(None)
        self._subscribe()

    @repeatable()
    def _subscribe(self) -> None:
        task_queues = [queue for queue in self._consumers_of if not self._listeners_of(queue)]
        if task_queues and self._receiver is None:
            self._receiver = Receiver(self.broker, self._inbox, self._deliver)
        if self._receiver is not None:
            self._receiver.subscribe(task_queues, self._prefetch)

    def _deliver_notice(self, queue: str, envelope: Envelope) -> bool:
        consumer = self._consumers_of.get(queue)
        if consumer is not None:
            consumer.callback(self.Message(envelope, channel=self))
        return consumer is not None

    def _deliver(self, queue: str, delivery: Delivery) -> bool:
        if delivery.held.is_gone:
            return False
        consumer = self._consumers_of.get(queue)
        if consumer is None:
            delivery.give_back(reason=UNSTARTED)
            return False

        delivery.held.is_unstarted = False
        message = self._open(delivery, no_ack=consumer.no_ack)
        if message is not None:
            consumer.callback(message)
        return message is not None

    @repeatable()
    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        if self._listeners_of(queue):
            raise refusal("basic_get for a broadcast", "use a consumer")
        while delivery := receiving.take(self.broker, queue):
            if message := self._open(delivery, no_ack=no_ack):
                return message
        return None

    def _open(self, delivery: Delivery, *, no_ack: bool) -> Any:
        """Make kombu's message. Drops or parks a session with invalid data, and returns None."""
        view = delivery.view
        data = large.without_size(view.data)
        if data is None:
            delivery.drop("its sender stopped before it had stored all of it")
            return None

        try:
            envelope = json.loads(data)
            envelope["properties"]["delivery_tag"] = delivery.tag
            envelope["properties"]["delivery_info"]["redelivered"] = bool(view.history)
            message = self.Message(envelope, channel=self)
            delivery.is_in_group = bool(message.headers.get("group"))
        except ValueError, LookupError, TypeError, AttributeError:
            delivery.park("its data is not a message of Celery")
            return None

        if any(mark.name == queues.REVOKED for mark in view.messages):
            internals.revoke_here(message.headers.get("id"))
        if no_ack:
            delivery.acknowledge()
        else:
            message.delivery = delivery
            self._unsettled[delivery.tag] = delivery
        return message

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        if multiple:
            raise refusal("ack(multiple=True)", "acknowledge each message")
        if delivery := self._unsettled.pop(delivery_tag, None):  # a notice has no delivery
            delivery.acknowledge()

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        delivery = self._unsettled.pop(delivery_tag, None)
        if delivery is None:
            return
        if requeue:
            delivery.requeue()
        else:
            reason = "the worker has rejected it, or does not know the task"
            delivery.park(f"{reason}. {_FAILED_CHORD}" if delivery.is_in_group else reason)

    def basic_recover(self, requeue: bool = False) -> None:  # noqa: ARG002 - any consumer may get them
        while self._unsettled:
            self._unsettled.popitem()[1].give_back()

    def close(self) -> None:
        self._consumers_of.clear()
        while self._listeners:
            self._listeners.popitem()[1].close()
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            receiver.close()
        for delivery in list(self._unsettled.values()):  # these came from `basic_get`
            delivery.core.give_back(delivery.held)
        super().close()
