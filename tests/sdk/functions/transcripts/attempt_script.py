"""Plays single attempts, and shows all that the cluster, the log and the hooks get from them."""

import json
import logging
from contextlib import contextmanager, suppress
from contextvars import copy_context
from copy import copy
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import patch

import msgspec

import ritornello.sync
from ritornello import Cancelled, Client, Later, Park, Remove, Store
from ritornello.errors import _request_error
from ritornello.functions.attempts.attempt import Attempt
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.execution.blocking import ThreadActivation
from ritornello.functions.log import log
from ritornello.models import Cause, SessionMessage
from ritornello.runs.records import CANCEL, HANDED_BACK, ISOLATED, SLEEPS
from ritornello.sessions.bridge import run
from tests.sdk.functions.generator.cluster import Session

_NOW_MS = 3_600_000  # the run was created an hour ago
_CANCEL = SessionMessage(number=0, name=CANCEL, data=b"1", at_ms=1)
_ERRORS = {
    "fail": ConnectionError(),
    "final": KeyError(),
    "park": Park("no stock"),
    "later": Later("2h", "no stock"),
    "later_group": Later(5, group=True),
    "later_date": Later("Thu, 01 Jan 1970 01:05:00 GMT"),
    "park_asleep": Park(SLEEPS),
    "later_asleep": Later(5, SLEEPS),
}
_ANSWERS = {"return": 7, "return_object": object(), "return_verdict": Remove()}
_RECORDS = {
    "step": b'{"n":1,"step":"pay","value":1}',
    "other": b'{"n":1,"step":"pack","value":1}',
    "lost": b'{"n":1,"step":"pay","lost":"too large"}',
    "cleanup": b'{"n":0,"cleanup":true}',
    "begun": b'{"n":0,"begun":"pay"}',
    "patch": b'{"n":0,"patch":"new"}',
    "newer": b'{"n":"format 99"}',
}


@dataclass
class Given:
    """What an attempt finds. All other words of its line are options of the function."""

    argument: object = 1
    journal: str = ""  # one of `_RECORDS`
    sealed_by: str = ""  # a secret that the worker lacks
    group: str = ""
    late_s: int | None = None  # for a round of a schedule: the time since it was due
    by_hand: bool = False
    failed: int = 0  # earlier attempts
    cause: str = "failed"  # of these
    handed_back: int = 0  # times, by workers without the schedule
    cancel: str = ""  # "before" the attempt, or "meanwhile"
    others: int | None = None  # live workers whose code may fit; None if the cluster cannot tell
    crowded: bool = False  # whether the process has a run that may kill it
    stopping: bool = False
    pause_s: int | None = None  # a task's own
    refuses: str = ""  # the cluster's error for the first verdict


class AttemptScript(ritornello.Hooks):
    def __init__(self):
        self.output = []

    def run(self, body, **words):
        """`body` has the parts of the function, such as `step,fail`: see `_function`."""
        options = {name: _value_of(text) for name, text in words.items()}
        given = Given(**{one: options.pop(one) for one in words if hasattr(Given, one)})
        app, say = ritornello.sync.App("http://cluster.invalid", hooks=[self]), self.output.append
        world = _World(given, say)
        app.function(max_attempts=3, final=KeyError, **options)(_function(app, world, body))
        (definition,) = app._definitions
        definition.pause_s = lambda _: given.pause_s

        async def theme(*_):
            say("read the policy")
            policy = SimpleNamespace(backoff="fixed", repeat_ms=30_000, jitter_permille=0)
            policy.in_order = options.get("in_order")
            return SimpleNamespace(policy=policy)

        def note(level, text, args, **_):
            say(f"{logging.getLevelName(level)} {text % args}")

        logged = patch.multiple(log.logger, _log=note, isEnabledFor=bool)
        with logged, patch.object(Client, "theme", theme):
            try:
                attempt = Attempt(definition, world, ThreadActivation)
                verdict = copy_context().run(run, attempt.work())  # as a worker does
            except Exception as error:  # noqa: BLE001 - as a worker does
                say(f"the worker counts a failure: {error!r}")
            else:
                self.output += [_shown(verdict)] if verdict else []

    @contextmanager
    def attempt(self, _):
        self.output.append("begin")
        try:
            yield
        except Exception as error:  # noqa: BLE001 - of any function
            self.output.append(f"hooks get {type(error).__name__}")


def _value_of(text):
    return json.loads(text) if text == "true" or text.lstrip("-").isdecimal() else text


def _shown(verdict):
    if not isinstance(verdict, Store):
        return repr(verdict)
    group = " with its group" * verdict.pause_group
    return f"store{group} for {verdict.after} s, {verdict.cause}: {verdict.reason}"


def _function(app, world, body):
    def step(error):
        def pay():
            if error:
                raise copy(_ERRORS[error])

        app.step.options(always=bool(error))(pay)

    def ship(_order: int = 0):
        world.has_mail = world.given.cancel == "meanwhile"
        for part in body.split(","):
            name, _, error = part.partition(":")
            if name == "step":
                step(error)
            elif name == "sleep":
                app.sleep("1d")
            elif name == "catch":
                with suppress(Cancelled):
                    step("")
            elif name == "guard":  # a `try` that the part after the colon leaves
                try:
                    raise copy(_ERRORS[error])
                except Cancelled:
                    step("")
            elif name == "restart":
                app.restart(2)
            elif name in _ERRORS:
                raise copy(_ERRORS[name])
        return _ANSWERS.get(name)

    return ship


def _view_of(given):
    call = {"function": "ship", "args": [given.argument], "by_hand": given.by_hand}
    if given.late_s is not None:
        call["at"] = _NOW_MS - 1000 * given.late_s
    chunks = [msgspec.json.encode(call)]
    if given.sealed_by:
        caller = ritornello.sync.App("http://cluster.invalid", secrets=given.sealed_by * 43)
        caller.function(sealed=True)(_function(None, None, ""))
        chunks = [
            msgspec.json.encode(one.as_stored(one.call_with((), {}))) for one in caller._definitions
        ]
    chunks += [_RECORDS[given.journal]] if given.journal else []
    session = Session("1", 1, "a", chunks[0], chunks, 0, _NOW_MS, attempts=given.failed + 1)
    ends = (given.cause, "OSError", given.failed), ("requested", HANDED_BACK, given.handed_back)
    session.history = [
        Cause(cause=cause, reason=reason, times=times, first_ms=0, last_ms=0)
        for cause, reason, times in ends
        if times
    ]
    session.messages = [_CANCEL] if given.cancel == "before" else []
    return msgspec.structs.replace(session.view(), group=given.group)


class _World(RunBackend):
    now_ms = _NOW_MS
    has_mail = is_stopping = False
    pause = link = None

    def __init__(self, given, say):
        super().__init__(_view_of(given))
        self.given = given
        self.is_stopping = given.stopping
        self._say = say

    async def admit(self, _):
        return Store(1, ISOLATED, "shutdown") if self.given.crowded else None

    async def read_messages(self, _):
        self.has_mail = False
        return [_CANCEL] if self.given.cancel else []

    async def decline(self, unknown=""):
        self._say(f"look for other workers {unknown and f'with the {unknown}'}".rstrip())
        return self.given.others

    async def append(self, records):
        for one in records:
            what = (
                "the error" if one.trouble else one.step or ("a sleep" if one.sleep else "a note")
            )
            self._say(f"record {what}" + ", cancelled" * bool(one.cancelled))

    async def replace(self, call, _):
        fields = json.loads(call)
        self._say(f"replace the journal: {fields.get('last', fields)}")

    async def give(self, verdict):
        code, self.given.refuses = self.given.refuses, ""
        self._say(_shown(verdict) + ": refused" * bool(code))
        if code:
            raise _request_error({"code": code, "outcome": "not_applied", "retryable": False})
