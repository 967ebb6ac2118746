"""Opens the views of a sealed run. What cannot be opened is shown as `(sealed)`."""

from typing import TypeVar

import msgspec
from msgspec import UNSET, Raw
from msgspec.structs import replace

from ritornello.errors import RitornelloError, SealBroken, SecretMissing
from ritornello.functions.values.sealing import HIDDEN, only_type, opened_journal, sealed_call
from ritornello.functions.values.secrets import Kind, Secrets
from ritornello.functions.views import StepView, step_view
from ritornello.models import SessionMessage, SessionView
from ritornello.runs.answers import Run
from ritornello.runs.records import Call, error_in, record_of
from ritornello.runs.steps import Steps
from ritornello.runs.timeline import Entry
from ritornello.runs.values import is_sealed, reference_in
from ritornello.values.messages import read_message

R = TypeVar("R", bound=Run)


class Unsealer:
    """Opens what a reader sees of a function's runs. Plain runs stay as they are."""

    def __init__(self, secrets: Secrets, function: str) -> None:
        self._secrets = secrets
        self._function = function
        self.error: RitornelloError | None = None  # why something has stayed sealed

    def _open(self, kind: Kind, value: object) -> bytes:
        """Empty unless the value is sealed, and can be opened."""
        try:
            return self._secrets.open(self._function, kind, str(value)) if is_sealed(value) else b""
        except (SealBroken, SecretMissing) as error:
            self.error = error
            return b""

    def session(self, view: SessionView) -> SessionView:
        """Open the journal, the messages and the last reason of an open run."""
        view = replace(view, messages=tuple(map(self._message, view.messages)))
        call = sealed_call(view.chunks[0]) if view.chunks and view.phase != "done" else None
        if call is None:
            return view
        try:
            return _with_reason(view, opened_journal(self._secrets, call, view.chunks))
        except (SealBroken, SecretMissing) as error:
            self.error = error
            return replace(view, chunks=(view.chunks[0], *map(_hidden, view.chunks[1:])))

    def _message(self, message: SessionMessage) -> SessionMessage:
        if not is_sealed(sealed := reference_in(message.data)):
            return message
        return replace(message, data=self._open("message", sealed) or HIDDEN.encode())

    def step(self, step: StepView) -> StepView:
        """Open an entry of a timeline. A step has its whole record as its value."""
        if not is_sealed(step.value):
            return step
        data = self._open("message" if step.kind == "message" else "record", step.value)
        if not data or step.kind == "message":
            return replace(step, value=read_message(data) if data else HIDDEN)
        record = record_of(data)
        plain = step_view(Steps("", (), 0).view(0, Entry(record, record, 0, "")))
        return replace(step, value=plain.value, error=plain.error)

    def answer(self, run: R) -> R:
        """Open the arguments, the result and the last error in an answer of the server."""
        if data := self._open("call", run.args_reference):
            call = msgspec.json.decode(data, type=Call)
            if isinstance(call.args, str):
                run.args_reference = call.args
            else:
                run.args = call.args
                run.kwargs = call.kwargs
                run.args_reference = UNSET

        if data := self._open("result", run.result_reference):
            run.result = Raw(data)
            run.result_reference = UNSET

        if trouble := record_of(self._open("record", run.trace_reference)).trouble:
            run.error = trouble.error
            run.trace = trouble.trace
            run.trace_reference = UNSET
        return run


def _hidden(chunk: bytes) -> bytes:
    record = record_of(chunk)
    if not record.sealed or record.value:
        return chunk
    return msgspec.json.encode(replace(record, value=Raw(f'"{HIDDEN}"')))


def _with_reason(view: SessionView, chunks: tuple[bytes, ...]) -> SessionView:
    """Put the text of the newest note into the last reason, if it belongs there."""
    history = [*view.history]
    notes = (record for record in map(record_of, chunks[:0:-1]) if record.trouble or record.parked)
    ends = [index for index, end in enumerate(history) if end.cause != "shutdown"]
    note = next(notes, None) if ends else None
    if note:
        last = history[ends[-1]]
        text = note.trouble.error if note.trouble else note.parked
        hidden = only_type(text) if note.trouble else HIDDEN

        # The reason has only a placeholder for the sealed text. Replace it if it fits the note.
        if error_in(last.reason) == hidden and (note.trouble or last.cause == "parked"):
            history[ends[-1]] = replace(last, reason=last.reason.removesuffix(hidden) + text)
    return replace(view, chunks=chunks, history=tuple(history))
