"""What all streams of server-sent events share (WHATWG HTML, 9.2): headers and errors."""

from msgspec import json

from ritornello_api.http.calls import APPLIED_INDEX
from ritornello_api.http.responses import Answer
from ritornello_api.schemas.problems import Problem

EVENT_STREAM = "text/event-stream"
STREAM_HEADERS = {
    "Content-Type": EVENT_STREAM,
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # otherwise nginx buffers events
}

RETRY_MS = 1000  # time after which clients reconnect


def reconnect_later(problem: Problem, log_index: int) -> Answer:
    """Make the response to an `EventSource` that should try again later.

    After any status but 200, an `EventSource` gives up for good. After this response, the
    `EventSource` reconnects, and resumes from the same place.
    """
    retry_ms = problem.retry_after_ms or RETRY_MS
    data = json.encode({"log_index": log_index, **problem.fields()})
    return Answer(
        body=b"retry: %d\nevent: draining\ndata: %b\n\n" % (retry_ms, data),
        headers={
            "Content-Type": EVENT_STREAM,
            "Cache-Control": "no-store",
            APPLIED_INDEX: str(log_index),
        },
    )


def problem_frame(problem: Problem) -> bytes:
    """The last event of a stream that fails."""
    return b"event: problem\ndata: " + json.encode(problem.fields()) + b"\n\n"
