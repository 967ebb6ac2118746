"""Fits the results of steps into a journal, and reads large values back.

A step with a result is done. So if the result fits nowhere, the record says that it is *lost*, and
the run is parked. A failure would repeat the step.
"""

import time
from collections.abc import Iterable
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from ritornello.errors import LimitExceeded
from ritornello.functions.backend.interface import Refusal, RunBackend
from ritornello.functions.backend.large_values import ADVICE, LARGE_BYTES
from ritornello.functions.core.waits import Wait
from ritornello.functions.definition import Definition
from ritornello.functions.execution.tries import PutOff
from ritornello.functions.log import log
from ritornello.functions.values.secrets import Kind
from ritornello.functions.values.stored_errors import summary_of
from ritornello.runs.records import NO_VALUE, Record
from ritornello.values.encoding import NotKept
from ritornello.values.writers import write
from ritornello.verdicts import Park

# Once a run has used half of its 16 MiB, all but small results go to the store. So 10,000 records
# still fit.
_CROWDED_BYTES = 8 << 20
_SMALL_BYTES = 500
_STORE_FAILED = "the store for large values has failed with "
_FIRST_PAUSE_S = 0.25  # the first pause after an error of the store
_FOR_LAMBDAS = (
    "a lambda has no annotation, so write app.step(function, *args), or use a `def` whose result "
    "is annotated with {}"
)


class Owner(Protocol):
    """What `Results` needs of its activation.

    `Results` keeps no reference to the activation, because a cycle would delay freeing both.
    """

    async def check_hold(self) -> None: ...
    async def pause(self, seconds: float) -> None: ...
    def park_later(self, reason: str) -> None: ...


class Results:
    """The results of one activation that are too large for the journal, or that it refuses."""

    def __init__(self, run_backend: RunBackend, definition: Definition) -> None:
        self._run_backend = run_backend
        self._definition = definition
        self.used_bytes = run_backend.view.size_bytes  # the run's size, which `is_large` adds to
        # Large results and messages by reference, or why they cannot be read. They are read early,
        # because tasks must get their results in the recorded order.
        self.loaded: dict[str, bytes | Exception] = {}

    async def load(self, references: Iterable[str], kind: Kind) -> None:
        """Read large and sealed values. An error counts only if the function needs the value."""
        for reference in references:
            if reference not in self.loaded:
                try:
                    self.loaded[reference] = await self._definition.large.get(reference, kind)
                except Exception as error:  # noqa: BLE001 - a store may raise anything
                    self.loaded[reference] = error

    def with_value(self, record: Record, answer: Any, kind: Any, took_ms: int) -> Record:  # noqa: ANN401 - any result
        """Add a result to the record of a step, or why the result cannot be stored."""
        try:
            value = self._definition.encode(answer, kind, f"the result of the step {record.step}")
        except NotKept as error:
            value = error.written or NO_VALUE
            refusal = error.with_advice(_FOR_LAMBDAS) if record.step == "<lambda>" else error
            record = replace(record, lost=refusal.reason, kind=str(kind))
        return replace(record, value=value, took=took_ms)

    async def with_result(self, record: Record, answer: object, took_ms: int) -> Record:
        """Add the result of a wait for other runs, which comes from JSON, to its record."""
        event = replace(record, value=msgspec.Raw(write(answer)), took=took_ms)
        return await self._move_to_store(event) if self.is_large(event) else event

    def is_large(self, record: Record) -> bool:
        """Whether a result belongs in the store for large values. If not, counts its size."""
        size = len(record.value)
        if self._run_backend.seal is not None:
            size += size // 3  # a sealed value is stored in Base64
        if size > LARGE_BYTES or (size > _SMALL_BYTES and self.used_bytes + size > _CROWDED_BYTES):
            return self._definition.large.has_store
        self.used_bytes += size
        return False

    async def _move_to_store(self, record: Record) -> Record:
        """Put a result into the store, and replace it with its reference."""
        data = bytes(record.value)
        large = await self._definition.large.put(data, "step", self._run_backend.seal)
        self.loaded[large] = data
        return replace(record, value=NO_VALUE, large=large)

    async def fitted(self, owner: Owner, record: Record) -> Record:
        """Like `_move_to_store`, with retries: the store must not fail a step that is done."""
        pause_s = _FIRST_PAUSE_S
        left_s = self._run_backend.pace.store_ms / 1000
        while True:
            begun_s = time.monotonic()
            try:
                await owner.check_hold()
                return await self._move_to_store(record)
            except PutOff:
                return record
            except Exception as error:  # noqa: BLE001 - a store may raise anything
                why = _STORE_FAILED + summary_of(error, self._definition.errors)
                logged = _STORE_FAILED + summary_of(error, "message")

            left_s -= time.monotonic() - begun_s
            if left_s <= 0:
                break
            log.warning(
                "the result of %s is not stored yet: %s",
                record,
                logged,
                extra={"code": "result_not_stored"},
            )
            await owner.pause(min(pause_s, left_s))
            left_s -= pause_s
            pause_s *= 2

        fits = len(record.value) <= LARGE_BYTES
        return record if fits else replace(record, value=NO_VALUE, lost=why)

    async def write_rest(
        self, owner: Owner, records: list[Record], refusal: Refusal | None, before: Wait | None
    ) -> None:
        """Go on after a refusal. If a result is too large, record that its step was done."""
        while refusal is not None:
            error = refusal.error
            record, *rest = records[refusal.count :]
            if before is not None:
                raise Park(f"the step {before.record.step} was not done: {error}")
            if record.step is None or record.cancelled is not None:
                raise error
            if not record.value and record.error is None:
                if isinstance(error, LimitExceeded):
                    raise Park(f"the step {record.step} was done, but cannot be recorded: {error}")
                raise error

            # The cluster's limits may be lower than the default, so try the store first.
            has_store = self._definition.large.has_store
            is_large = len(record.value) > _SMALL_BYTES
            if is_large and has_store:
                moved = await self.fitted(owner, record)
                if not moved.value:
                    records = [moved, *rest]
                    refusal = await self._run_backend.append(records)
                    continue

            # Record the result as lost, because a failure would repeat the step.
            why = f"{error}; {ADVICE}" if is_large and not has_store else str(error)
            records = [replace(record, value=NO_VALUE, error=None, lost=why), *rest]
            refusal = await self._run_backend.append(records)
            if refusal is None or refusal.count:
                owner.park_later(not_stored(records[0]))


def not_stored(record: Record) -> str:
    """The reason for parking a run whose step has a lost result."""
    return f"the step {record.step} was done, but its result could not be stored: {record.lost}"
