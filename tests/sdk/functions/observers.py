"""Fixtures that collect the spans of OpenTelemetry and the events of Sentry."""

import logging

import pytest
import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport


@pytest.fixture
def exporter(monkeypatch):
    found, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(found))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    return found


class InMemory(Transport):
    def __init__(self):
        super().__init__()
        self.events = []

    def capture_envelope(self, envelope):
        self.events += filter(None, [envelope.get_event()])


@pytest.fixture(params=["plain", "with events from the log"])
def events(request):
    transport = InMemory()
    from_log = [DedupeIntegration(), LoggingIntegration(event_level=logging.ERROR)]
    client = sentry_sdk.Client(
        "http://key@127.0.0.1/1",
        transport=transport,
        integrations=[] if request.param == "plain" else from_log,
        default_integrations=False,
        release="test",
        attach_stacktrace=True,
        before_send=lambda event, _: event | {"dist": "own"},
        traces_sample_rate=1.0,  # as in the set-up that Sentry proposes
    )
    sentry_sdk.get_global_scope().set_client(client)
    yield transport.events
    sentry_sdk.get_global_scope().set_client(None)
    client.close()
