"""The audit log: operators' actions, each with its author and address.

It contains:

* HTTP requests that require the scope `admin`;
* changed defaults of policies, and answers to questions;
* parked sessions that are made due or removed, and repairs of runs, over HTTP and WebSocket;
* actions on the runs that pass a filter, each as one line, and the ids of erased runs;
* refused tokens, and tokens without the required scope or theme.

The logger `ritornello_api.audit` writes one line for each of these, with a constant message. Values
from clients are in separate fields, so that they cannot forge log lines. A request that is known to
have had no effect is left out.
"""

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

from ritornello_api.node.gateway import Gateway
from ritornello_api.security import Principal, Rates, address_key
from ritornello_api.telemetry import logs
from ritornello_api.telemetry.audited_repairs import Act, may_repair, repairs_in
from ritornello_api.words import requests as ask
from ritornello_api.words.identifiers import session_text
from ritornello_api.words.problems import Problem
from ritornello_state import Failure, Outcome, Phase, Result
from ritornello_state.operations import Target

_log = logging.getLogger("ritornello_api.audit")

DONE = "done"

# Requests that are logged if the session is parked. Only operators send such requests, because a
# parked session has no holder, and producers do not change it.
_ON_PARKED: Mapping[type, str] = {ask.Unpark: "sessions_unpark", ask.Remove: "sessions_remove"}
_ON_SESSIONS = (ask.Unpark, ask.Remove)
_WRITES = (ask.Append, ask.Replace)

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


class Audit:
    """Writes the audit log of one node."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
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

    def on_parked(
        self,
        asker: "Asker",
        asked: Iterable[ask.Request],
        callback: Callable[[Result], object],
        target: Target | None = None,
    ) -> Callable[[Result], object]:
        """Wrap an operation's callback, to log what the operation did to parked sessions and runs.

        Without `target`, each request names its own session. Whether a session is parked is looked
        up in this node's state, before the operation is applied.
        """
        suspects = [
            (one, target or one.target)
            for one in asked
            if isinstance(one, _ON_SESSIONS) or (isinstance(one, _WRITES) and may_repair(one))
        ]
        if not suspects:
            return callback
        acts = [act for one in suspects for act in self._acts(*one)]
        # If this node is behind, it knows a run only once it has applied the request.
        unknown = [one for one in suspects if self._gateway.outline(one[1]) is None]
        if not acts and not unknown:
            return callback
        actor = asker.actor

        def answered(result: Result) -> None:
            outcome = result.outcome if isinstance(result, Failure) else DONE
            if outcome != Outcome.NOT_APPLIED:
                for act, details in (*acts, *(act for one in unknown for act in self._acts(*one))):
                    self.write(actor, act, outcome, details)
            callback(result)

        return answered

    def _acts(self, asked: ask.Request, target: Target) -> Iterator[Act]:
        session = self._gateway.outline(target)
        if session is None:
            return
        found: Iterable[Act] = ()
        if isinstance(asked, _WRITES):
            found = repairs_in(asked, self._gateway, session.session_id)
        elif session.phase is Phase.PARKED:
            found = ((_ON_PARKED[type(asked)], {}),)
        for act, details in found:
            label = self._gateway.theme_label(session.theme)
            yield act, {"theme": label, "id": session_text(session.session_id), **details}
