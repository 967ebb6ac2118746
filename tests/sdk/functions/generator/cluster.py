"""A cluster in memory, with the requests that durable functions need."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from ritornello.errors import _request_error
from ritornello.models import Cause, SessionMessage, SessionView
from ritornello.runs.cancellation import cancellation
from ritornello.runs.records import CANCEL, ENDED
from ritornello.transport.frames import Linked, Message, Result
from ritornello.transport.requests import Request
from ritornello.verdicts import Finish, Park, Remove, Store, Verdict
from tests.sdk.functions.generator.clock import Clock


@dataclass(eq=False)
class Session:
    """One run."""

    id: str
    theme: int
    key: str | None
    first: bytes  # its call
    chunks: list[bytes]
    created_ms: int
    updated_ms: int
    journal: list[bytes] = field(default_factory=list)  # all records, including replaced ones
    phase: str = "stored"  # "ready" while it is due, and has no worker yet
    epoch: int = 0
    attempts: int = 0
    stalls: int = 0  # attempts since the last record
    history: list[Cause] = field(default_factory=list)
    messages: list[SessionMessage] = field(default_factory=list)
    checksum: str = ""
    sent: int = 0
    seen: int | None = None  # the run is due as soon as it has more messages than this
    has_new_cancel: bool = False  # whether it was cancelled after a worker last took it
    on_mail: Callable[[str], None] | None = None  # tells its worker the name of a new message
    creator: Session | None = None  # the parent that has created it together with a link
    notified: list[Session] = field(default_factory=list)  # parents that wait for its end

    @property
    def has_ended(self) -> bool:
        return self.phase in {"done", "parked", "removed"}

    @property
    def is_cancelled(self) -> bool:
        return any(message.name == CANCEL for message in self.messages)

    @property
    def revision(self) -> int:
        return len(self.journal) + self.attempts

    def view(self) -> SessionView:
        return SessionView(
            id=self.id,
            theme=self.theme,
            key=self.key,
            phase=self.phase,  # type: ignore[arg-type]
            epoch=self.epoch,
            revision=self.revision,
            attempts=self.attempts,
            priority=0,
            created_ms=self.created_ms,
            updated_ms=self.updated_ms,
            due_ms=None,
            lease_ms=None,
            deadline_ms=None,
            size_bytes=0,
            checksum=self.checksum,
            history=tuple(self.history),
            chunks=tuple(self.chunks),
            messages=tuple(self.messages),
        )


class Cluster:
    """All runs, and the responses to repeated requests."""

    def __init__(
        self, clock: Clock, on_due: Callable[[Session], object], retry_ms: int, *, is_old: bool
    ) -> None:
        """An old cluster has neither links nor times of messages."""
        self.sessions: dict[str, Session] = {}
        self.is_old = is_old
        self.retry_ms = retry_ms  # after a failure, or the death of a worker
        self.changes = 0
        self.open = 0  # number of runs that have not ended
        self._clock = clock
        self._on_due = on_due
        self._keys: dict[tuple[int, str], Session] = {}
        self._answers: dict[str, Message] = {}  # by idempotency key

    # Requests of clients

    def do(self, request: Request) -> Message:
        """Apply a request once, and return the response. Raises `RequestError`."""
        fields = request.fields
        key = fields.get("idempotency_key")
        if key in self._answers:
            return self._answers[key]
        if fields["op"] == "txn":
            request.results = self._txn(fields["operations"])
            return Message()
        answer: Message = getattr(self, f"_{fields['op']}")(fields)
        if key is not None:
            self._answers[key] = answer
        return answer

    def cancel(self, id: str) -> None:
        session = self.sessions[id]
        if session.phase not in {"done", "removed"}:
            for fields in cancellation(session.view(), force=False):
                getattr(self, f"_{fields['op']}")(fields)

    def _txn(self, operations: list[dict[str, Any]]) -> list[Result]:
        link = operations[-1] if operations[-1]["op"] == "link" else None
        if link is not None and self.is_old:
            raise _refused("bad_request")
        made = [self._new(one) for one in operations if one is not link]
        results = [Result(id=one.id, created=one.created) for one in made]
        if link is not None:
            parent = self.sessions[link["id"]]
            for one in made:
                if one.created:
                    self.sessions[one.id].creator = parent
            results.append(Result(linked=tuple(self.link(parent, one.id) for one in made)))
        return results

    def _find(self, fields: dict[str, Any]) -> Session:
        found = self.sessions.get(fields["id"]) if "id" in fields else self._by_key(fields)
        if found is None or found.phase == "removed":
            raise _refused("session_not_found")
        return found

    def _by_key(self, fields: dict[str, Any]) -> Session | None:
        return self._keys.get((fields["theme"], fields.get("key", "")))

    def _new(self, fields: dict[str, Any]) -> Message:
        found = self._by_key(fields)
        if found is not None:
            if found.is_cancelled and found.phase != "done":
                raise _refused("key_conflict", phase="cancelled")
            if fields.get("on_conflict") != "return_existing":
                raise _refused("key_conflict")
            return Message(id=found.id)
        made = self.new(fields["theme"], fields.get("key"), fields["data"], fields["repeat_after"])
        made.checksum = fields.get("checksum", "")
        return Message(id=made.id, created=True)

    def new(self, theme: int, key: str | None, call: bytes, after_s: float | None) -> Session:
        now_ms = self._clock.now_ms
        made = Session(str(len(self.sessions) + 1), theme, key, call, [call], now_ms, now_ms)
        self.sessions[made.id] = made
        self.changes += 1
        self.open += 1
        if key is not None:
            self._keys[theme, key] = made
        self._schedule(made, after_s)
        return made

    def _get(self, fields: dict[str, Any]) -> Message:
        return Message(session=self._find(fields).view())

    def _at_rest(self, fields: dict[str, Any]) -> Session:
        """Find a run that no worker has had since it was read."""
        found = self._find(fields)
        if found.phase in {"active", "done"} or fields["if_revision"] != found.revision:
            raise _refused("revision_mismatch")
        return found

    def _store(self, fields: dict[str, Any]) -> Message:
        self._schedule(self._at_rest(fields), fields["repeat_after"])
        return Message()

    def _remove(self, fields: dict[str, Any]) -> Message:
        self.give(self._at_rest(fields), Remove())
        return Message()

    def _send(self, fields: dict[str, Any]) -> Message:
        found = None if "id" in fields else self._by_key(fields)
        if "start" in fields and (found is None or found.phase == "done"):
            self.new(fields["theme"], fields["key"], fields["start"], 0)
        found = self._find(fields)
        if found.phase == "done":
            raise _refused("wrong_phase", phase="done")
        return Message(number=self.send(found, fields["name"], fields.get("data", b"")))

    def send(self, session: Session, name: str, data: bytes) -> int:
        """Add a message to a run, and return the number of the message."""
        number, at_ms = session.sent, 0 if self.is_old else self._clock.now_ms
        session.sent += 1
        self.changes += 1
        session.messages.append(SessionMessage(number=number, name=name, data=data, at_ms=at_ms))
        session.has_new_cancel |= name == CANCEL
        if session.on_mail is not None:
            session.on_mail(name)
        elif session.phase == "stored" and (session.seen is not None or name == CANCEL):
            self._schedule(session, 0)
        return number

    # Requests of workers

    def take(self, session: Session) -> None:
        session.phase = "active"
        session.has_new_cancel = False
        session.attempts += 1
        session.stalls += 1
        session.updated_ms = self._clock.now_ms

    def link(self, parent: Session, to: str | dict[str, Any], *, notify: bool = False) -> Linked:
        child = self.sessions[to] if isinstance(to, str) else self._by_key(to)
        if child is None:
            return Linked("", "removed")
        id = child.id
        if child.has_ended:
            data = child.chunks[0] if child.phase == "done" else b""
            return Linked(id, child.phase, child.updated_ms, child.creator is parent, data)
        if notify and parent not in child.notified:
            child.notified.append(parent)
        return Linked(id, "open", own=child.creator is parent)

    def append(self, session: Session, chunks: list[bytes]) -> None:
        session.chunks += chunks
        session.journal += chunks
        session.stalls = 0
        self.changes += 1

    def replace(self, session: Session, call: bytes, taken: Collection[int]) -> None:
        session.chunks = [call]
        self._drop(session, taken)
        for one in self.sessions.values():
            if session in one.notified:
                one.notified.remove(session)
        self.changes += 1

    def _drop(self, session: Session, numbers: Collection[int]) -> None:
        """Drop messages, but not the newest."""
        kept = [one for one in session.messages[:-1] if one.number not in numbers]
        session.messages[:-1] = kept

    def give(self, session: Session, verdict: Verdict) -> None:
        """Take a run back from its worker."""
        match verdict:
            case Finish(bytes(result), _, seen):
                if seen is not None and session.sent > seen:
                    raise _refused("unseen_messages")
                session.chunks = [result]
                self._end(session, "done")
            case Park(reason):
                self._note(session, "parked", reason)
                self._end(session, "parked")
            case Store():
                self._put_aside(session, verdict)
            case _:
                self._keys.pop((session.theme, session.key or ""), None)
                session.epoch += 1  # cancels what was scheduled
                self._end(session, "removed")
        session.on_mail = None
        self.changes += 1

    def _put_aside(self, session: Session, verdict: Store) -> None:
        self._note(session, verdict.cause, verdict.reason)
        after_s: Any = verdict.after
        seen = session.seen = verdict.seen
        if seen is not None:
            after_s = 0 if session.sent > seen else after_s
            notices = {one.number for one in session.messages if one.name == ENDED}
            self._drop(session, {one for one in notices if one < seen})
        elif after_s is None:
            after_s = self.retry_ms / 1000
        elif session.has_new_cancel and verdict.cause == "requested":
            after_s = 0
        self._schedule(session, after_s)

    def _end(self, session: Session, phase: str) -> None:
        session.phase, session.updated_ms = phase, self._clock.now_ms
        self.open -= 1
        for parent in session.notified:
            self.send(parent, ENDED, session.id.encode())

    def _note(self, session: Session, cause: str, reason: str) -> None:
        """Like the real cluster, merge equal entries. Pauses grow with the age of an entry."""
        now_ms, history = self._clock.now_ms, session.history
        if history and (history[-1].cause, history[-1].reason) == (cause, reason):
            history[-1] = replace(history[-1], times=history[-1].times + 1, last_ms=now_ms)
        else:
            history.append(
                Cause(cause=cause, reason=reason, times=1, first_ms=now_ms, last_ms=now_ms)
            )

    def _schedule(self, session: Session, after_s: float | None) -> None:
        session.phase = "stored"
        session.epoch += 1  # cancels what was scheduled earlier
        if after_s is not None:
            self._clock.call_later(round(1000 * after_s), self._due, session, session.epoch)

    def _due(self, session: Session, epoch: int) -> None:
        if session.epoch == epoch:
            session.phase = "ready"
            self._on_due(session)


def _refused(code: str, **fields: object) -> Exception:
    return _request_error({"code": code, "outcome": "not_applied", "retryable": False, **fields})
