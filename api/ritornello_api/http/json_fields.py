"""Adds stored data that is JSON to responses in JSON, so that clients need not decode Base64."""

from codecs import BOM_UTF8

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from ritornello_api.http.bodies import JSON
from ritornello_api.schemas.responses import SessionView
from ritornello_runs.answers import NO_VALUE
from ritornello_runs.values import is_sealed_run, is_too_deep


def with_json(view: SessionView, media: str) -> SessionView:
    """A session with its `payload` or `result`, and with the `json` of its messages."""
    if media != JSON:
        return view

    # Copy the view, because readers with another media type may share it.
    view = replace(view)
    if view.chunks and view.phase == "done":
        view.result = json_in(view.chunks[0], media)
    elif view.chunks:
        view.payload = json_in(view.chunks[0], media)
    if view.messages:
        view.messages = [
            replace(message, json=json_in(message.data, media)) for message in view.messages
        ]
    return view


def json_in(data: bytes, media: str) -> Raw:
    """Data as a field of a response, with all its digits. Unset unless it is JSON, and unsealed."""
    if media != JSON or is_sealed_run(data) or is_too_deep(data):
        return NO_VALUE
    data = data.removeprefix(BOM_UTF8)
    try:
        # Decode all of it: one value that a parser rejects would spoil the whole response.
        msgspec.json.decode(data)
    except ValueError:
        return NO_VALUE
    return Raw(msgspec.json.format(data, indent=-1))
