"""The messages that only the server sends, so that their readers can trust them."""

import re

import msgspec

from ritornello_api.words.problems import bad_request
from ritornello_state.records import NOTICE

ANSWER = "ritornello.answer."  # the number of the question follows

_ANSWER_NAME = re.compile(re.escape(ANSWER) + "(0|[1-9][0-9]{0,17})")
_decode_closing = msgspec.json.Decoder(dict[str, None]).decode


def question_of(name: str) -> int | None:
    """The number of the question that a message with this name answers; None for other names."""
    found = _ANSWER_NAME.fullmatch(name)
    return None if found is None else int(found[1])


def check_message(name: str, data: bytes) -> None:
    """Raise `Refusal` unless a client may send this message."""
    if name == NOTICE:
        raise bad_request(f"only the cluster sends {NOTICE}: use another name")
    if name.startswith(ANSWER) and (question_of(name) is None or not _closes(data)):
        raise bad_request(
            "only the server sends answers to questions, because it says who has answered: use "
            "`Client.answer`, or POST /v1/questions/{question}/answer"
        )


def _closes(data: bytes) -> bool:
    """Whether an answer only says that the run has stopped waiting. Workers send these."""
    try:
        return _decode_closing(data) == {"choice": None}
    except ValueError:
        return False
