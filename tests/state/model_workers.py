"""The model's part for workers, their declarations, and deletions from the history."""

import copy
from dataclasses import astuple, dataclass, field
from typing import Any

from ritornello_state import (
    Act,
    Deleted,
    Limits,
    Phase,
    Result,
    limits,
    operations,
    parked_messages,
)
from ritornello_state.apply.worker_operations import hash_of
from ritornello_state.containers import group_queues
from ritornello_state.errors import NameConflict, SessionNotFound
from ritornello_state.policy import History
from ritornello_state.records import (
    BUNDLE,
    CANCEL,
    DECLARATION,
    DELETION,
    FUNCTION,
    HELD_MS,
    INBOX,
    PACE,
    PULSE,
    REINDEXING,
    SCHEDULE_KEY,
    START,
    SUPERSEDED,
    TURN,
    WORKER,
)
from tests.state.model import MALFORMED, Fail, Model, ModelSession, _check_limit, _raise_exceeded


@dataclass
class ModelFunction:
    deciding: str
    # By hash, oldest first: number, first time, history, keep_ms, body
    declarations: dict[str, tuple[Any, ...]] = field(default_factory=dict)
    removal: tuple[Any, ...] | None = None


@dataclass
class ModelWorker:
    about: tuple[Any, ...]  # name, host, release, slots
    started_ms: int
    declared: dict[int, str]
    active: int
    seen_ms: int
    expires_ms: int


class DeclaringModel(Model):
    """The whole reference state machine."""

    def __init__(self, limits: Limits) -> None:
        super().__init__(limits)
        self.workers: dict[bytes, ModelWorker] = {}

    # Reading

    def live(self, theme: int) -> list[str]:
        """The hashes of a function's live declarations, oldest first."""
        used = {one.declared.get(theme) for one in self.workers.values()}
        return [one for one in self.state.functions[theme].declarations if one in used]

    def kept(self, theme: int) -> tuple[int, int]:
        """The `History` of a theme, and the declared `keep_ms`."""
        history = keep_ms = 0
        if function := self.state.functions.get(theme):
            history, keep_ms = function.declarations[function.deciding][2:4]
        return (self._setting(theme) - 1 if self._setting(theme) else history), keep_ms

    def _setting(self, theme: int) -> int:
        return self.state.themes[theme].policy.history if theme in self.state.themes else 0

    @property
    def size_bytes(self) -> int:
        size_bytes = super().size_bytes + 100 * len(self.state.deletions)
        for function in self.state.functions.values():
            size_bytes += limits.FUNCTION_BYTES
            for *_, body in function.declarations.values():
                size_bytes += limits.DECLARATION_OVERHEAD_BYTES + len(body)
        for worker_id, one in self.workers.items():
            size_bytes += limits.WORKER_OVERHEAD_BYTES + limits.DECLARED_BYTES * len(one.declared)
            size_bytes += sum(map(len, (worker_id, *one.about[:3])))
        return size_bytes

    def expiries(self) -> list[int]:
        """When workers and deletions expire."""
        of_deletions = [
            expires_ms for _, expires_ms in self.state.deletions.values() if expires_ms < HELD_MS
        ]
        return of_deletions + [one.expires_ms for one in self.workers.values()]

    def deleted(self, index: int | None = None) -> set[Deleted]:
        """All deletions, or those of the batch with this index."""
        return {
            Deleted(session_id, log_index, only_details)
            for (session_id, only_details), (log_index, _) in self.state.deletions.items()
            if index in {None, log_index}
        }

    def rows(self) -> set[tuple[int, Any]]:
        """Kind and fields of the records that come after `LINK`."""
        found: set[tuple[int, Any]] = {
            (DELETION, (*key, *one)) for key, one in self.state.deletions.items()
        }
        for theme, function in self.state.functions.items():
            found.add((FUNCTION, (theme, function.deciding, function.removal)))
            found |= {(DECLARATION, (theme, h, *one)) for h, one in function.declarations.items()}
        for theme_id, its in self.state.themes.items():
            found |= {(TURN, (theme_id, name, *turn)) for name, turn in its.turns.items()}
            for name, pace in its.paces.items():
                found.add((PACE, (theme_id, group_queues.hash_of(name), *astuple(pace))))
            if its.steps_left is not None:
                found.add((REINDEXING, (theme_id, its.steps_left, its.fills_line)))
        for place, encoded in self.state.bundles.items():
            found.add((BUNDLE, (*place, parked_messages.bundle(encoded))))
        for worker_id, one in self.workers.items():
            declared = tuple(sorted(one.declared.items()))
            found.add((WORKER, (worker_id, *one.about, one.started_ms, declared)))
            found.add((PULSE, (worker_id, one.active, one.seen_ms, one.expires_ms)))
        for session_id, session in self.state.sessions.items():
            found |= {(START, (session_id, *start)) for start in session.starts}
            if session.lost_key:
                found.add((SUPERSEDED, (session_id, session.lost_key)))
            if session.first_unseen is not None:
                found.add((INBOX, (session_id, session.first_unseen, session.timeout_at_ms, None)))
        return found

    # Workers

    def do_Declare(self, operation: operations.Declare) -> Result:  # noqa: N802
        self._check_declaration(operation)
        before = copy.deepcopy((self.state.functions, self.workers))
        size_bytes, declared = self.size_bytes, dict(operation.known)
        for theme, _, history, keep_ms, body in operation.new:
            declared[theme] = hash_of(body)
            known = self.state.functions.setdefault(theme, ModelFunction("")).declarations
            number = max((one[0] for one in known.values()), default=0) + 1
            known.setdefault(hash_of(body), (number, self.now_ms, history, keep_ms, body))
        earlier = self.workers.get(operation.worker)
        self.workers[operation.worker] = ModelWorker(
            (operation.name, operation.host, operation.release, operation.slots),
            self.now_ms if earlier is None else earlier.started_ms,
            declared,
            operation.active,
            self.now_ms,
            self.now_ms + 90_000,
        )
        if self.size_bytes > max(size_bytes, self._headroom(adds_work=False)):
            size_bytes = self.size_bytes
            self.state.functions, self.workers = before
            _raise_exceeded("state_bytes", size_bytes, self.limits.state_bytes)
        for theme, name, *_ in operation.new:
            self.do_NameTheme(operations.NameTheme(theme, name))
        self._decide()
        return None

    def _check_declaration(self, operation: operations.Declare) -> None:
        themes = [one[0] for one in (*operation.known, *operation.new)]
        if operation.active < 0:
            raise Fail(MALFORMED)
        if not operation.worker:
            _raise_exceeded("worker_bytes", 0, limits.WORKER_ID_BYTES_MAX)
        _check_limit("worker_chars", len(operation.name), limits.WORKER_CHARS_MAX)
        if len(set(themes)) < len(themes):
            raise Fail(MALFORMED)
        for theme, one in operation.known:
            if one not in self.state.functions.get(theme, ModelFunction("")).declarations:
                raise Fail(MALFORMED)
        for theme, name, history, _, body in operation.new:
            if not 0 <= theme <= limits.THEME_MAX or history not in range(5):
                raise Fail(MALFORMED)
            if not 0 < len(name) <= limits.NAME_CHARS_MAX:
                _raise_exceeded("name_chars", len(name), limits.NAME_CHARS_MAX)
            _check_limit("declaration_bytes", len(body), limits.DECLARATION_BYTES_MAX)
            if self.names.get(theme, name) != name:
                raise Fail(NameConflict(theme, self.names[theme]))
        if {*themes} - self.names.keys():
            _check_limit("themes", len({*themes, *self.names}), self.limits.themes)

    def _decide(self) -> None:
        for theme, function in self.state.functions.items():
            live = self.live(theme)
            function.deciding = live[-1] if live else function.deciding
            while len(function.declarations) - len(live) > 8:
                kept = {*live, function.deciding}
                del function.declarations[next(h for h in function.declarations if h not in kept)]

    def do_Renew(self, operation: operations.Renew) -> Result:  # noqa: N802
        if operation.active < 0:
            raise Fail(MALFORMED)
        if worker := self.workers.get(operation.worker):
            worker.active, worker.seen_ms = operation.active, self.now_ms
            worker.expires_ms = self.now_ms + 90_000
        return int(worker is not None)

    def do_Leave(self, operation: operations.Leave) -> Result:  # noqa: N802
        self.workers.pop(operation.worker, None)
        self._decide()
        return None

    def do_ForgetFunction(self, operation: operations.ForgetFunction) -> Result:  # noqa: N802
        count = sum(operation.theme in one.declared for one in self.workers.values())
        if not count:
            self.state.functions.pop(operation.theme, None)
        return count

    def do_Tick(self, operation: operations.Tick) -> Result:  # noqa: N802
        term, page = self.term, self.limits.tick_page
        result = super().do_Tick(operation)
        for one in self.workers.values() if self.term > term else ():
            one.expires_ms = max(one.expires_ms, self.now_ms + 45_000)
        room = page
        for expires_ms, worker_id in sorted((v.expires_ms, k) for k, v in self.workers.items()):
            if expires_ms <= self.now_ms and room > 0:
                room -= 1 + len(self.workers.pop(worker_id).declared)
        self._decide()
        deletions = self.state.deletions
        for expires_ms, key in sorted((one[1], key) for key, one in deletions.items())[:page]:
            if expires_ms <= self.now_ms:
                del deletions[key]
        for session_id, position in sorted(self.state.bundles):
            if self.page_left:
                self.cases["parked bundle"] += 1
                self._park_now(session_id, self.state.bundles.pop((session_id, position)))
        self._expire_parked()
        return result

    def _expire_parked(self) -> None:
        """Remove at most a page of sessions, and only one if the entry has done enough."""
        expired = [one for at_ms, *_, one in self.parked_expiries() if at_ms <= self.now_ms]
        for session_id in expired[: self.limits.tick_page]:
            self._close_inbox(self.state.sessions[session_id], Act.TICK, None)
            self._remove(self.state.sessions[session_id], Act.TICK)
            self._resend()
            if self.is_overloaded or not self.page_left:
                self.cases["unfinished expiry"] += session_id != expired[-1]
                break

    # Ends of sessions

    def do_DeleteHistory(self, operation: operations.DeleteHistory) -> Result:  # noqa: N802
        if operation.session_id < 1 or operation.keep_ms < 1:
            raise Fail(MALFORMED)
        _check_limit(
            "state_bytes", self.size_bytes + limits.DELETION_BYTES, self.limits.state_bytes
        )
        key = operation.session_id, False
        _, expires_ms = self.state.deletions.get(key, (0, 0))
        self.state.deletions[key] = self.index, max(expires_ms, self.now_ms + operation.keep_ms)
        return None

    def do_Erase(self, operation: operations.Erase) -> Result:  # noqa: N802
        ids, state = operation.session_ids, self.state
        if operation.keep_ms < 1:
            raise Fail(MALFORMED)
        if not all(0 < one <= state.last_session_id for one in ids):
            raise Fail(SessionNotFound())
        self._check_share(limits.DELETION_BYTES * (len(ids) + 1), is_held=True)
        left = list(ids)
        while left and not self.is_overloaded and self._erase(left[0]):
            one = left.pop(0)
            _, expires_ms = state.deletions.get((one, False), (0, 0))
            state.deletions[one, False] = (
                self.index,
                max(expires_ms, self.now_ms + operation.keep_ms),
            )
        for function in map(state.functions.get, operation.schedules):
            if function is not None and function.removal is not None:
                function.removal = (*function.removal[:3], b"")
        state.deletions[0, False] = self.index, HELD_MS
        self.cases["unfinished erasure"] += bool(left)
        return len(left) or None

    def _erase(self, session_id: int) -> bool:
        """Remove a session, its bundles, and a page of parked messages. True if none is left."""
        if (session := self.find(session_id)) is not None:
            epoch = session.epoch if session.phase is Phase.ACTIVE else None
            self.cases["erased start"] += bool(session.starts)
            self.is_erasing = True
            self.do_Remove(operations.Remove(session_id, epoch))
            self.is_erasing = False

        for place in [place for place in self.state.bundles if place[0] == session_id]:
            self.cases["erased bundle"] += 1
            self.page_used += 1
            del self.state.bundles[place]

        for parked in list(self.state.sessions.values()):
            if parked.is_message and parked.lost_key == b"%x" % session_id:
                if not self.page_left:
                    return False
                self.cases["erased message"] += 1
                self.page_used += 1
                self._remove(parked, Act.REMOVE)
        return True

    def do_ShortenKeep(self, operation: operations.ShortenKeep) -> Result:  # noqa: N802
        self._check_repeat(operation.keep_ms)
        count = 0
        for one in filter(None, map(self.find, operation.session_ids)):
            if one.phase is Phase.DONE and one.due_ms != HELD_MS:
                due_ms = max(one.updated_ms + operation.keep_ms, self.now_ms + 1)
                count += due_ms < one.due_ms
                one.due_ms = min(one.due_ms, due_ms)
        return count

    def do_Abandon(self, operation: operations.Abandon) -> Result:  # noqa: N802
        return self.do_Remove(operation)

    def do_Remove(self, operation: Any) -> Result:  # noqa: N802
        session = self.find(operation.target)
        result = super().do_Remove(operation)
        assert session is not None
        may_have = self._setting(session.theme) or session.theme in self.state.functions
        if session.phase is not Phase.DONE:
            self._note_end(session, isinstance(operation, operations.Abandon))
        elif may_have and self.kept(session.theme)[0] != History.FULL and session.due_ms < HELD_MS:
            self.state.deletions[session.session_id, True] = self.index, session.due_ms
        return result

    def do_Finish(self, operation: operations.Finish) -> Result:  # noqa: N802
        session = copy.deepcopy(self.find(operation.target))
        result = super().do_Finish(operation)
        assert session is not None
        self._note_end(session, is_abandoned=False)
        return result

    def _remove_as_cancelled(self, session: ModelSession, act: Act) -> int:
        self._note_end(session, is_abandoned=False)
        return super()._remove_as_cancelled(session, act)

    def _note_end(self, session: ModelSession, is_abandoned: bool) -> None:
        function = self.state.functions.get(session.theme)
        if function is not None and session.key == SCHEDULE_KEY:
            is_abandoned &= all(name != CANCEL for name, *_ in session.messages.values())
            call = b"".join(session.chunks[:1])
            call = call if len(call) <= limits.REMOVED_CALL_BYTES_MAX else b""
            function.removal = is_abandoned, self.now_ms, len(session.chunks) > 1, call
