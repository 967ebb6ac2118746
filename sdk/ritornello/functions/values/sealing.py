"""Seals and opens the parts of a run. This module decides what nodes can read.

A run is sealed if its call is, and its worker seals with the call's secret. So step keys stay the
same when the app gets a new secret. Fields and reasons are hidden unless they are listed here. A
type for secret arguments would miss the results and errors that are derived from them.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from ritornello.functions.values.secrets import Kind, Secret, Secrets
from ritornello.runs.checksums import call_key
from ritornello.runs.failures import is_builtin_reason
from ritornello.runs.questions import ASK
from ritornello.runs.records import (
    CONTINUES_LATER,
    Call,
    Raised,
    Record,
    Trouble,
    call_of,
    error_in,
    record_of,
)
from ritornello.runs.steps import STARTS
from ritornello.runs.values import SEALED, is_sealed

HIDDEN = "(sealed)"  # stands for a text or value that needs a secret
PLAIN_RECEIVER = (
    "{} would store data of a sealed run in clear: give it sealed=True, or sealed=False if that is "
    "intended"
)
_PLAIN_RECEIVER = re.compile(PLAIN_RECEIVER.format(r"\S+"))

_READABLE = (
    *("n", "task", "step", "name", "cluster", "large", "took", "cancelled", "caught", "outside"),
    *("sleep", "wait", "until", "receive", "message", "timers", "deadlines", "threads", "wait_for"),
    *("of", "failed", "failures", "patch", "unpatched", "overlooked", "quiet", "anew"),
    *("begun", "line", "awaits", "warnings", "of_name", "tried", "cleanup"),
)
_MARK = SEALED.encode()
_encode = msgspec.json.encode


class Seal(NamedTuple):
    """Seals values of one function with one secret."""

    secret: Secret
    function: str
    run: str = ""  # keeps the hashes of a run apart from those of other runs
    once: str | None = None  # an idempotency key, for a request that must have the same bytes again

    def value(self, kind: Kind, data: bytes) -> str:
        return self.secret.seal(self.function, kind, data, self.once)

    def hashed(self, *parts: object) -> bytes:
        """A keyed hash. Testing a guess of the parts needs the secret."""
        return self.secret.mac("run", self.run, *parts)

    def call(self, call: Call) -> Call:
        """Seal arguments and context. A clean-up must still see a reference to large arguments."""
        inner = Call(call.function, call.args, call.kwargs, context=call.context)
        large = {"large": Raw(_encode(call.args))} if isinstance(call.args, str) else {}
        return replace(call, args=self.value("call", _encode(inner)), kwargs=large, context={})

    def record(self, record: Record) -> Record:
        """Seal a whole record, and repeat its readable fields outside."""
        fields = {name: getattr(record, name) for name in _READABLE}
        if Record(**fields) == record:
            return record

        starts = record.cluster is not None and (record.step or "").endswith(STARTS)
        if starts or record.step == ASK:  # the ids of children and questions stay readable
            fields["value"] = record.value
        if (trouble := record.trouble) is not None:
            fields["trouble"] = Trouble(only_type(trouble.error), "", trouble.step)

        return replace(
            self.checksums(record),
            **fields,
            error=record.error and Raised(record.error.types, HIDDEN),
            lost=record.lost and HIDDEN,
            published=tuple(
                (name, text and self.value("value", text.encode()))
                for name, text in record.published
            ),
            sealed=self.value("record", _encode(record)),
        )

    def checksums(self, record: Record) -> Record:
        """The checksums that a node needs for a rewind to 0, as keyed hashes."""
        if not record.amounts and not record.variant:
            return Record(step=record.step)

        def keyed(*parts: object) -> int:
            return int.from_bytes(self.hashed(call_key(record), record.times, *parts)[:4]) or 1

        variant = record.variant
        return Record(
            step=record.step,
            data=keyed(),
            amounts=record.amounts and keyed("amounts", record.amounts),
            variant=variant and (keyed(0, variant[0]), keyed(1, variant[1]), variant[2]),
        )


def only_type(error: str) -> str:
    return f"{error.partition(': ')[0]}: {HIDDEN}"


def readable_reason(reason: str, error: str, earlier: Sequence[str]) -> str:
    """Hide what a user's code may have put into a reason. Nodes have the `earlier` ones already."""
    last = error_in(reason)
    if is_builtin_reason(last) or _PLAIN_RECEIVER.fullmatch(last) or last in earlier:
        return reason
    if reason.startswith(CONTINUES_LATER):
        return CONTINUES_LATER
    return reason.removesuffix(last) + (only_type(error) if last == error else HIDDEN)


def sealed_call(chunk: bytes) -> Call | None:
    call = call_of(chunk) if _MARK in chunk else None
    return call if call is not None and is_sealed(call.args) else None


def opened_call(secrets: Secrets, call: Call) -> Call:
    """Undo `Seal.call`. Raises `SecretMissing` and `SealBroken`."""
    inner = msgspec.json.decode(secrets.open(call.function, "call", str(call.args)), type=Call)
    return replace(call, args=inner.args, kwargs=inner.kwargs, context=inner.context)


def opened_journal(secrets: Secrets, call: Call, chunks: Sequence[bytes]) -> tuple[bytes, ...]:
    """Open the chunks of a sealed run. Raises `SecretMissing` and `SealBroken`."""

    def opened(chunk: bytes) -> bytes:
        outer = record_of(chunk)
        if not is_sealed(outer.sealed):
            return chunk
        inner = secrets.open(call.function, "record", outer.sealed)
        fields = msgspec.json.decode(inner, type=dict[str, Raw])  # a newer release may have more
        return _encode(fields | {"at": outer.at, "worker": outer.worker})

    return _encode(opened_call(secrets, call)), *map(opened, chunks[1:])
