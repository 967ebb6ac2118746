"""Receives messages through Celery's transport."""

from kombu import Queue

from tests.support.waiting import PATIENCE_S

THEME = "celery.celery"


def receive(connection, count, queue=None, prefetch=None):
    messages = []
    consumer = connection.Consumer(
        queue or Queue("celery"), on_message=messages.append, prefetch_count=prefetch
    )
    consumer.consume()
    while len(messages) < count:
        connection.drain_events(timeout=PATIENCE_S)
    return messages
