"""The audit log: operators' actions, each with its author and address.

It contains:

* HTTP requests that require the scope `admin`;
* changed defaults of policies, and answers to questions;
* parked sessions that are made due or removed, and each change of a run that is not its worker's;
* actions on the runs that pass a filter, each as one line, and the ids of erased runs;
* refused tokens, and tokens without the required scope or theme.

The logger `ritornello_api.audit` writes one line for each of these, with a constant message. Values
from clients are in separate fields, so that they cannot forge log lines. A request that is known to
have had no effect is left out.
"""

import logging
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from ritornello_api.node.gateway import Gateway
from ritornello_api.security import Principal, Rates, address_key
from ritornello_api.telemetry import logs
from ritornello_api.telemetry.audited_changes import Act, acts_on, is_cancellation, may_cancel
from ritornello_api.words import requests as ask
from ritornello_api.words.identifiers import session_text
from ritornello_api.words.problems import Problem
from ritornello_state import Failure, Outcome
from ritornello_state.codec import encode_signed
from ritornello_state.members import STANDBY_LEVEL
from ritornello_state.operations import Target

_log = logging.getLogger("ritornello_api.audit")

DONE = "done"

T = TypeVar("T")

_RECEIPTS_MAX = 4096  # of the last logged requests

# Limits for logged refusals, so that strangers cannot fill the disk. Metrics count all refusals.
_REFUSED_PER_SECOND = 1 / 60  # for each client
_ALL_REFUSED_PER_SECOND, _ALL_REFUSED_BURST = 1, 100


class Actor(NamedTuple):
    """The sender of a request."""

    name: str  # name of the sender's token
    address: str
    request_id: str | None

    @classmethod
    def of(cls, principal: Principal | None, address: str | None) -> "Actor":
        """The sender of the current request."""
        name = "unknown" if principal is None else principal.name
        return cls(name, address or "", logs.request_id.get())


class Asker(Protocol):
    """An HTTP request or a WebSocket connection."""

    @property
    def actor(self) -> Actor: ...
    @property
    def consumer(self) -> bytes | None: ...


class Audit:
    """Writes the audit log of one node."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._logged: OrderedDict[tuple[str, int], None] = OrderedDict()  # see `_receipt`
        self._refused = Rates(_REFUSED_PER_SECOND)
        self._all_refused = Rates(_ALL_REFUSED_PER_SECOND, _ALL_REFUSED_BURST)

    def write(self, actor: Actor, act: str, outcome: str, details: Mapping[str, Any]) -> None:
        """Log an act. `outcome` is `done`, `unknown` or the code of a refusal."""
        fields = {"who": actor.name, "address": actor.address, "outcome": outcome}
        if actor.request_id is not None:  # in callbacks, the logger would add a wrong id
            fields["request_id"] = actor.request_id
        _log.info(act, extra={**fields, "details": details})

    def refused(self, actor: Actor, problem: Problem) -> None:
        """Log a refused token, at most once a minute for each client."""
        now_s = time.monotonic()
        if self._refused.take((actor.name, address_key(actor.address)), now_s):
            return
        if not self._all_refused.take(None, now_s):
            self.write(actor, "token_refused", problem.code, {"detail": problem.detail})

    def signed(
        self, asker: Asker, request: ask.Request, encoded: bytes, target: Target | None = None
    ) -> bytes:
        """Add the sender's name to an encoded request that cancels a run, for the run's status."""
        gateway = self._gateway
        cancels = any(may_cancel(gateway, one, target) for one in _operations(request))
        if cancels and gateway.level >= STANDBY_LEVEL:
            return encode_signed(asker.actor.name, encoded)
        return encoded

    def watch(
        self,
        asker: Asker,
        request: ask.Request,
        callback: Callable[[T], object],
        target: Target | None = None,
    ) -> Callable[[T], object]:
        """Wrap a request's callback, to log what the request did to runs and parked sessions.

        Without `target`, each operation names its own session. Sessions are looked up in this
        node's state, before the request is applied.
        """
        consumer = asker.consumer
        by_session = self._by_session(request, target)
        acts = [act for one in by_session.items() for act in self._acts(consumer, request, *one)]
        # If this node is behind, it knows a run only once it has applied the request.
        unknown = [one for one in by_session.items() if not self._gateway.session_id(one[0])]
        if not acts and not unknown:
            return callback
        actor, before = asker.actor, self._receipt(request)

        def answered(result: T) -> None:
            outcome = result.outcome if isinstance(result, Failure) else DONE
            if outcome != Outcome.NOT_APPLIED:
                acts.extend(act for one in unknown for act in self._acts(consumer, request, *one))
                if acts and self._is_first(before, self._receipt(request)):
                    for act, details in acts:
                        self.write(actor, act, outcome, details)
            callback(result)

        return answered

    def _by_session(
        self, request: ask.Request, target: Target | None
    ) -> dict[Target, list[ask.Targeted]]:
        """The operations that change existing sessions. A link only keeps results longer."""
        found: dict[Target, list[ask.Targeted]] = {}
        for one in _operations(request):
            if isinstance(one, ask.Targeted) and not isinstance(one, ask.Link):
                named = target or one.target
                found.setdefault(self._gateway.session_id(named) or named, []).append(one)
        return found

    def _acts(
        self,
        consumer: bytes | None,
        request: ask.Request,
        target: Target,
        operations: list[ask.Targeted],
    ) -> list[Act]:
        gateway = self._gateway
        session = gateway.outline(target)
        if session is None:
            return []
        holder = gateway.holder(session.session_id, session.epoch)
        is_held = holder is not None and holder == consumer
        is_holder = is_held and not is_cancellation(request)
        acts = acts_on(gateway, session, operations, is_holder=is_holder)
        if not acts:
            return []
        names = {
            "theme": gateway.theme_label(session.theme),
            "id": session_text(session.session_id),
        }
        return [(act, names | details) for act, details in acts]

    def _receipt(self, request: ask.Request) -> tuple[str, int] | None:
        """A remembered idempotency key, with its expiry, which tells two uses of a key apart."""
        key = request.idempotency_key
        expires_ms = 0 if key is None else self._gateway.state.receipt_expiry(ask.key_of(key))
        return (key, expires_ms) if key and expires_ms else None

    def _is_first(self, before: tuple[str, int] | None, after: tuple[str, int] | None) -> bool:
        """Whether a request was no repeat, also of a copy that was in flight at the same time."""
        if after is None:
            return True
        if after == before or after in self._logged:
            return False
        self._logged[after] = None
        if len(self._logged) > _RECEIPTS_MAX:
            self._logged.popitem(last=False)
        return True


def _operations(request: ask.Request) -> Sequence[ask.Request]:
    return request.operations if isinstance(request, ask.Txn) else (request,)
