"""Finds parked messages. The state keeps each as a session, and has no index by theme or key."""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from ritornello_api.node.gateway import Gateway
from ritornello_api.node.readonly import Session, State
from ritornello_api.schemas.conversions import session_of
from ritornello_api.sessions import listing
from ritornello_state.parked_messages import UNRECEIVED, ParkedMessage, former_key


class Parked(NamedTuple):
    """A parked message, with its own id and times."""

    id: int
    message: ParkedMessage
    parked_ms: int
    expires_ms: int


def find(state: State, parked_id: int) -> Parked | None:
    session = state.session(parked_id)
    message = state.parked_message(parked_id)
    if session is None or message is None:
        return None
    return Parked(parked_id, message, session.created_ms, session.due_ms)


def first_of(state: State, session_id: int) -> Parked | None:
    """The oldest parked message of an ended session."""
    ids = state.superseded_ids(UNRECEIVED, former_key(session_id), 1)
    return find(state, ids[0]) if ids else None


async def page(
    gateway: Gateway, after: int, limit: int, is_wanted: Callable[[Parked], bool]
) -> tuple[list[Parked], int]:
    """A page of messages, oldest first, and the `after` of the next page; 0 at the end."""

    def accepts(session: Session) -> bool:
        parked = find(gateway.state, session.session_id)
        return parked is not None and is_wanted(parked)

    query = listing.Query(listing.ListPosition(UNRECEIVED, after), limit, accepts=accepts)
    sessions, place, _ = await listing.page(gateway, query)
    # Some may have been removed while the page was collected.
    messages = (find(gateway.state, session_of(session.id)) for session in sessions)
    return [*filter(None, messages)], place.after if place else 0


async def count_by_theme(
    gateway: Gateway, is_wanted: Callable[[ParkedMessage], bool]
) -> Counter[int]:
    """Count the messages by the theme that they were sent to. This reads them all."""
    counts: Counter[int] = Counter()
    query = listing.Query(listing.ListPosition(UNRECEIVED), limit=0)
    for ids in listing.ids_of(gateway, UNRECEIVED, query):
        messages = filter(None, map(gateway.state.parked_message, ids))
        counts.update(message.theme_id for message in messages if is_wanted(message))
        await gateway.turns.pause()
    return counts
