"""kombu's transport: one connection, and its place in the worker's event loop."""

import os
import time
from importlib.metadata import version
from typing import Any, Self

from kombu import Connection
from kombu.asynchronous import Hub
from kombu.transport import virtual

from ritornello.celery import internals, refusals
from ritornello.celery.broker import HOST, PORT, broker_of
from ritornello.celery.channel import EXCHANGE_KINDS, Channel
from ritornello.celery.errors import ConnectionLost, repeatable
from ritornello.celery.inbox import Inbox
from ritornello.sessions.bridge import run


class Transport(virtual.Transport):
    """The transport of `ritornello://`."""

    Channel = Channel
    driver_type = "ritornello"
    driver_name = "ritornello"
    default_port = PORT
    connection_errors = (*virtual.Transport.connection_errors, ConnectionLost)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=EXCHANGE_KINDS
    )
    _is_secure = False

    def __init__(self, client: Connection, **options: Any) -> None:
        super().__init__(client, **options)
        self.inbox = Inbox()
        self._hub: Hub | None = None
        self._pid = os.getpid()
        # Pass the token as the password, because Celery's banner and log hide only that.
        if client.userid and not client.password:
            client.userid, client.password = None, client.userid

    @property
    def default_connection_params(self) -> dict[str, object]:
        return {"hostname": HOST, "port": PORT}

    def driver_version(self) -> str:
        return version("ritornello")

    @repeatable()
    def establish_connection(self) -> Self:
        refusals.check_options(self.client.transport_options)
        self.broker = broker_of(self.client, is_secure=self._is_secure)
        client = self.broker.client

        timeout_s = self.client.connect_timeout or client._core.options.connect_s
        # Wait longer inside a task: a failure to connect would lose the task's retry, or the rest
        # of its chain.
        if internals.is_in_task():
            timeout_s = max(timeout_s, client._core.options.timeout_s)

        # Without a request, a health check would pass while the cluster is down.
        run(client._ask({"op": "heartbeat"}, timeout_s=timeout_s))
        return self

    def close_connection(self, connection: Self) -> None:
        super().close_connection(connection)
        hub, self._hub = self._hub, None
        if hub is not None and os.getpid() == self._pid:  # a fork shares its parent's poller
            hub.remove(self.inbox.fileno())
            self.inbox.close()

    def register_with_event_loop(self, _connection: Self, loop: Hub) -> None:
        self._hub = loop
        # Deliver one message per turn of the loop, so that the pool `solo` can send its
        # acknowledgements in between.
        loop.add_reader(self.inbox.fileno(), self._deliver_one, 0)

    def drain_events(self, _connection: Self, timeout: float | None = None) -> None:
        if not self._deliver_one(timeout):
            raise TimeoutError("no message has arrived")

    def _deliver_one(self, timeout_s: float | None) -> bool:
        end_s = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            left_s = None if end_s is None else end_s - time.monotonic()
            deliver = self.inbox.get(left_s)
            if deliver is None:
                return False
            if deliver():
                return True


class SecureTransport(Transport):
    """The transport of `ritornellos://`, with TLS."""

    _is_secure = True
