"""Send a real server thousands of requests that are generated from the OpenAPI document."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import msgspec
import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, settings
from schemathesis.checks import (
    content_type_conformance,
    negative_data_rejection,
    not_a_server_error,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)
from schemathesis.config import SchemathesisConfig

from tests.api.http.contract import the_document
from tests.api.servers import HTTP, Running, in_a_thread, server
from tests.support.profiles import IS_LONG, SEED

pytestmark = pytest.mark.live


CHECKS = [
    not_a_server_error,
    status_code_conformance,
    content_type_conformance,
    response_schema_conformance,
    response_headers_conformance,
    negative_data_rejection,
]
EXAMPLES = 50 if IS_LONG else 7

CONFIG = SchemathesisConfig.from_dict(
    {
        "seed": SEED + 1,  # it would draw its own
        "phases": {
            # Try every invalid value of every field, which takes thousands of requests.
            "coverage": {"enabled": IS_LONG},
            # `test_openapi.py` sends the examples. Collecting them takes half a second.
            "examples": {"enabled": IS_LONG},
        },
        "checks": {
            # 504 after a short Ritornello-Timeout, and 507 when a limit is reached.
            "not_a_server_error": {"expected-statuses": ["2xx", "3xx", "4xx", 504, 507]},
            "negative_data_rejection": {"expected-statuses": ["4xx"]},
        },
    }
)
SCHEMA = schemathesis.openapi.from_dict(the_document(), config=CONFIG)


@schemathesis.serializer("application/msgpack")
def pack(_ctx: schemathesis.SerializationContext, value: object) -> bytes:
    try:
        return msgspec.msgpack.encode(value)
    except OverflowError:
        return b"\xc1"  # too large for msgpack, so send invalid bytes


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    http = replace(HTTP, long_poll_max_ms=20)
    with in_a_thread(server(tmp_path_factory.mktemp("server"), http=http)) as found:
        yield found


@pytest.fixture(scope="module")
def connections() -> Iterator[requests.Session]:
    with requests.Session() as session:
        yield session


@pytest.mark.parametrize(("chars", "status"), [(0, 400), (1, 200), (100, 200), (101, 400)])
def test_the_length_of_a_task_is_checked(running, connections, chars, status):
    query = {"theme": 318, "task": "t" * chars}
    assert connections.get(f"{running.url}/v1/activity", params=query).status_code == status


@SCHEMA.exclude(path=["/v1/operate", "/v1/events"]).parametrize()
@settings(max_examples=EXAMPLES, deadline=None, suppress_health_check=list(HealthCheck))
def test_every_answer_conforms_to_the_document(
    case: schemathesis.Case[Any], running: Running, connections: requests.Session
) -> None:
    response = case.call(base_url=running.url, session=connections, timeout=20)
    # On a busy machine, the history cannot answer within a timeout of a few milliseconds.
    is_late = b"history_unavailable" in response.content and "Ritornello-Timeout" in case.headers
    excused = [not_a_server_error] if is_late else []
    # An empty object vanishes from a URL, so the server never sees that invalid value.
    if {} in case.query.values():
        excused.append(negative_data_rejection)
    case.validate_response(response, checks=CHECKS, excluded_checks=excused)
