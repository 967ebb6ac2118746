"""The messages and the theme that only the server uses, so that their readers can trust them."""

import msgspec

from ritornello_api.schemas.problems import bad_request
from ritornello_runs.questions import ANSWER, question_of
from ritornello_runs.records import CANCEL, CANCELLED_BY, ENDED
from ritornello_state.parked_messages import UNRECEIVED_NAME

RESERVED_THEME = (
    f"the theme {UNRECEIVED_NAME} is reserved for parked messages: use `ritornello messages`, or "
    "/v1/parked_messages"
)

_decode_closing = msgspec.json.Decoder(dict[str, None]).decode


def check_message(name: str, data: bytes) -> None:
    """Raise `Refusal` unless a client may send this message."""
    if name == ENDED:
        raise bad_request(f"only the cluster sends {ENDED}: use another name")
    if name == CANCEL and data.startswith(CANCELLED_BY):
        raise bad_request(
            f"only the server says who has cancelled a run: send {CANCEL} without data"
        )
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
