"""Runs scenario scripts: transcripts of commands to the state machine, and its answers.

A script is prose with commands in between. A command begins with `> `. The lines below it, up to
the next blank line or command, are its answer. The operations in a `txn` or `batch` follow it,
indented:

    Finish the last stage, and begin the next one, in one step.

    > txn
    >   remove s1 epoch=1
    >   new theme=8 data=hello
    done
      revision=1
      created s2 epoch=1 revision=1

An operation is written with its name and fields: `acquire-session s1 consumer=web`. A target is
`s1` or `7/key`. A field in milliseconds is written as a duration: `repeat_after=1m30s`. Bytes are
text, `0xff00`, or `x*300KiB`. Each command is one batch, so it can name a proposer: `proposer=n2
incarnation=2 sequence=7 term=3`. Times count from the start of the scenario.

    batch              several operations in one batch
    again              the last batch, byte for byte
    operation (…)      an operation as a Python literal, valid or not
    envelope (…)       a batch as a Python literal, valid or not
    raw 96 01 c0*9     a batch as hexadecimal bytes, some repeated
    advance 10s        a Tick that moves the time forward
    reap               store the stale sessions, like the reaper

    show s1            a session              events        of the last batch
    theme 7            counts, policy         awake         themes woken by the last batch
    queue 7            ready sessions         changed       records the last batch changed
    stale              stale sessions         clock         time, term, index, next due time
    windows            recorded results       limits        those that are not the default
    consumers          with last request      size          as state_bytes counts it
    receipts           idempotency keys       session-ids   of all sessions
    messages s1        with their times       links         all, with their state
    values s1          with their times       functions     with their declarations
    deletions          from the history       losses        of messages, in the last batch
    parked-messages    with their origins     timed-out s1  whether its wait has timed out

    checkpoint         write the changes      checkpoint begin, checkpoint end: the same, but with
    restart            load them, replay      commands in between
    export-import      continue with a copy   scenario      start again with an empty state
    level 11           at the start of a scenario: use the rules of that old level, instead of the
                       current ones. Later: raise the level

The answers come from one machine. Two more machines apply the same batches, and all must agree. One
is exported and loaded after each command. The other is not inspected before the end, because
computing a digest or writing a checkpoint could hide a defect. Loading takes most of the time, so
the quick tests leave it out, with `reloads=False`.
"""

import ast
import difflib
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgpack

from ritornello_state import (
    FIELDS,
    LIMITS,
    Applied,
    Capture,
    Cause,
    EventKind,
    Item,
    Operation,
    Phase,
    Policy,
    StateMachine,
    encode,
    encode_batch,
    load,
)
from ritornello_state.checkpoints.layout import Identity
from ritornello_state.levels import LEVEL, LOWEST_LEVEL
from ritornello_state.limits import LIMIT_RANGES
from ritornello_state.operations import Store, Tick
from ritornello_state.policy import POLICY_RANGES, History
from ritornello_state.records import (
    ANSWERS,
    CHECK,
    CONSUMER,
    LINK,
    META,
    NEVER,
    PARENT,
    RECEIPT,
    SESSION,
    VALUE,
    WINDOW,
)
from tests.state.disk import Disk
from tests.state.driver import indexed_keys, level_entry
from tests.state.words import (
    START_MS,
    Arguments,
    Command,
    bytes_text,
    event_line,
    failure_text,
    operation,
    record_name,
    results_lines,
    session_lines,
    setting_words,
    since_start,
    to_duration_ms,
    to_int,
    to_target,
)

_WRAPPERS = (
    "idempotent",
    "signed",
    "handled",
    "received",
    "without-messages",
)  # another operation follows them
_RAW = re.compile(r"((?:[0-9a-f]{2})+)(?:\*(\d+))?")


class ScriptError(Exception):
    """A script has an invalid command, or cannot run."""


class DivergedError(Exception):
    """Two machines differ, although they applied the same batches."""


# Scripts


@dataclass(frozen=True, slots=True)
class Step:
    """A command of a script, and the expected answer."""

    command: Command
    source: tuple[str, ...]
    expected: tuple[str, ...]


Part = str | Step  # a line of prose, or a step


def parse(text: str, name: str) -> list[Part]:
    """The parts of a script in order. Raises `ScriptError`."""
    if not text.endswith("\n"):
        raise ScriptError(f"{name}: the script does not end with a newline")
    lines = text.removesuffix("\n").split("\n")
    parts: list[Part] = []
    at = 0
    while at < len(lines):
        if not lines[at].startswith(">"):
            parts.append(lines[at])
            at += 1
            continue
        start = at
        at += 1
        while at < len(lines) and lines[at].startswith(">  "):
            at += 1
        source = tuple(lines[start:at])
        answer = at
        while at < len(lines) and lines[at] and not lines[at].startswith(">"):
            at += 1
        command = _command(source, start + 1, name)
        parts.append(Step(command, source, tuple(lines[answer:at])))
    return parts


def _command(source: tuple[str, ...], line: int, name: str) -> Command:
    depths: list[int] = []
    for number, one in enumerate(source, line):
        if not one.startswith("> ") or not one[2:].strip() or one != one.rstrip():
            raise ScriptError(f"{name}:{number}: a command is '> ' and words")
        depths.append(len(one) - len(one[1:].lstrip()))
    if depths[0] != 2:
        raise ScriptError(f"{name}:{line}: the first command of a step is not indented")

    def take(at: int) -> tuple[Command, int]:
        children: list[Command] = []
        after = at + 1
        while after < len(source) and depths[after] > depths[at]:
            if depths[after] != depths[at] + 2:
                raise ScriptError(f"{name}:{line + after}: commands are indented by two")
            child, after = take(after)
            children.append(child)
        return Command(line + at, source[at][1:].strip(), tuple(children)), after

    command, _ = take(0)
    return command


def answers(parts: Iterable[Part], name: str, *, reloads: bool = True) -> list[tuple[str, ...]]:
    """Run a script, and return the answer to each part (empty for prose). Raises `ScriptError`."""
    runner = Runner(reloads=reloads)
    found: list[tuple[str, ...]] = []
    line = 0
    try:
        for part in parts:
            if isinstance(part, str):
                found.append(())
                continue
            line = part.command.line
            found.append(tuple(runner.run(part.command)))
        runner.finish()
    except ValueError as error:
        raise ScriptError(f"{name}:{line}: {error}") from error
    except Exception as error:
        error.add_note(f"in {name}:{line}")
        raise
    return found


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of running a script."""

    rewritten: str
    """The script with the actual answers."""
    differences: str
    """A readable diff of expected and actual answers, or an empty string."""


def outcome(text: str, name: str, *, reloads: bool = True) -> Outcome:
    """Run a script. Raises `ScriptError`."""
    parts = parse(text, name)
    lines: list[str] = []
    found: list[str] = []
    for part, answer in zip(parts, answers(parts, name, reloads=reloads), strict=True):
        if isinstance(part, str):
            lines.append(part)
            continue
        lines += [*part.source, *answer]
        if answer != part.expected:
            found += [f"{name}:{part.command.line}:", *part.source]
            compared = difflib.ndiff(part.expected, answer)
            # The hints of ndiff (lines with "?") do not help with short lines.
            found += [line for line in compared if not line.startswith("?")]
            found.append("")
    return Outcome("\n".join(lines) + "\n", "\n".join(found))


def check(path: Path, *, rewrite: bool, reloads: bool = True) -> str:
    """Run the script at `path`, and return the differences. With `rewrite`, correct the file.

    Raises `ScriptError` if the script has no differences, but writing it would change the file.
    """
    text = path.read_text(encoding="utf-8")
    seen = outcome(text, path.name, reloads=reloads)
    if seen.differences and rewrite:
        path.write_text(seen.rewritten, encoding="utf-8")
        return ""
    if not seen.differences and seen.rewritten != text:
        raise ScriptError(f"{path.name} changes when it is rewritten")
    return seen.differences


# The machines


Records = dict[tuple[int, Identity], Item]


def _everything(machine: StateMachine) -> list[Item]:
    # With one record in each piece, a capture is divided at every possible place.
    return [item for piece in machine.capture_everything().pieces(1) for item in piece]


def _records(items: Iterable[Item]) -> Records:
    return {(item.kind, item.identity): item for item in items if item.kind != CHECK}


def _indexes(machine: StateMachine) -> dict[str, object]:
    """Indexes and totals, which the machine computes from the records."""
    return {
        "now": machine.now_ms,
        "limits": machine.limits,
        "next due": machine.next_due_ms,
        "bytes": machine.size_bytes,
        "sessions": {one.session_id: (one.phase, one.size_bytes) for one in machine.sessions()},
        "number of keys": indexed_keys(machine),
        "keys": {
            one.session_id: machine.session((one.theme.theme_id, one.key)).session_id
            for one in machine.sessions()
            if one.key
        },
        "themes": {
            theme.theme_id: (
                theme.counts,
                machine.results_bytes(theme),
                theme.size_bytes,
                None if theme.reindexing else list(theme.ready),  # incomplete until then
            )
            for theme in machine.themes()
        },
    }


def _require_same(what: str, one: object, other: object) -> None:
    if one != other:
        raise DivergedError(f"{what} differ:\n  {one}\n  {other}")


@dataclass(frozen=True, slots=True)
class Sender:
    """The origin of a batch."""

    proposer: str
    incarnation: int
    sequence: int
    term: int


class Runner:
    """Runs the commands of one script."""

    def __init__(self, *, reloads: bool = True) -> None:
        self._reloads = reloads
        self._commands: dict[str, Callable[[Command], list[str]]] = {
            "advance": self._advance,
            "again": self._again,
            "awake": self._show_awake,
            "batch": self._batch,
            "changed": self._show_changed,
            "checkpoint": self._checkpoint,
            "clock": self._show_clock,
            "consumers": self._show_consumers,
            "deletions": self._show_deletions,
            "envelope": self._envelope,
            "events": self._show_events,
            "export-import": self._export_import,
            "functions": self._show_functions,
            "level": self._raise_level,
            "limits": self._show_limits,
            "links": self._show_links,
            "losses": self._show_losses,
            "parked-messages": self._show_parked_messages,
            "messages": self._show_messages,
            "timed-out": self._show_timed_out,
            "operation": self._operation,
            "queue": self._show_queue,
            "raw": self._raw,
            "reap": self._reap,
            "receipts": self._show_receipts,
            "restart": self._restart,
            "scenario": self._scenario,
            "session-ids": self._show_session_ids,
            "show": self._show_session,
            "size": self._show_size,
            "stale": self._show_stale,
            "theme": self._show_theme,
            "values": self._show_values,
            "windows": self._show_windows,
        }
        self._begin()

    def _begin(self, level: int = LEVEL) -> None:
        self._first_level = level
        self._machine = StateMachine(level=level)
        self._rebuilt = StateMachine(level=level)
        self._unobserved = StateMachine(level=level)
        self._disk = Disk()
        self._capture: Capture | None = None  # the open checkpoint
        self._digest_at_begin = 0
        self._log: list[tuple[bytes, Applied]] = []  # entries since the last checkpoint
        self._before: Records = {}
        self._after: Records = {}
        self._requested: list[Operation | None] = []
        self._newest: dict[str, tuple[int, int]] = {}  # incarnation and sequence by proposer
        # This first batch has incarnation 0, and the batches of commands have 1 or more.
        # So the sequence numbers of the commands start at 1.
        start = encode_batch("n1", 0, 1, 1, [encode(Tick(START_MS))])
        self._apply(start)

    def run(self, command: Command) -> list[str]:
        """Run a command, and return its answer. Raises ValueError if the command is invalid."""
        run = self._commands.get(command.name)
        if run is not None:
            return run(command)
        arguments, sender = self._sender(command)
        asked = operation(command, None if command.name in _WRAPPERS else arguments)
        arguments.finish()
        return self._propose([asked], sender)

    def finish(self) -> None:
        """After the last command, compare the unobserved machine with the main one."""
        if self._capture is not None:
            raise ValueError("a checkpoint is still open")
        _require_same("digests", self._unobserved.digest(), self._machine.digest())
        _require_same("indexes", _indexes(self._unobserved), _indexes(self._machine))

    # Proposing

    def _sender(self, command: Command) -> tuple[Arguments, Sender]:
        """The sender of a command, and the command's other arguments."""
        if command.name in _WRAPPERS:
            # The arguments belong to the inner operation, so use the default sender.
            return Arguments(""), self._sender_from(Arguments(""))
        arguments = Arguments(command.rest)
        return arguments, self._sender_from(arguments)

    def _sender_from(self, arguments: Arguments) -> Sender:
        proposer = arguments.get("proposer") or "n1"
        newest_incarnation, newest_sequence = self._newest.get(proposer, (1, 0))
        incarnation = int(arguments.get("incarnation") or newest_incarnation)
        if incarnation > newest_incarnation:
            newest_incarnation, newest_sequence = incarnation, 0
        sequence = int(arguments.get("sequence") or newest_sequence + 1)
        if incarnation == newest_incarnation:
            newest_sequence = max(newest_sequence, sequence)
        self._newest[proposer] = newest_incarnation, newest_sequence
        term = int(arguments.get("term") or self._machine.term)
        return Sender(proposer, incarnation, sequence, term)

    def _propose(self, asked: list[Operation], sender: Sender) -> list[str]:
        return self._send(list(asked), list(map(encode, asked)), sender)

    def _send(
        self, asked: list[Operation | None], operations: list[bytes], sender: Sender
    ) -> list[str]:
        self._requested = asked
        batch = encode_batch(
            sender.proposer, sender.incarnation, sender.sequence, sender.term, operations
        )
        return self._applied_lines(self._apply(batch))

    def _applied_lines(self, applied: Applied) -> list[str]:
        if applied.failure is not None:
            return [f"batch refused: {failure_text(applied.failure)}"]
        lines = results_lines(self._requested, applied.results) or ["no results"]
        return ["duplicate", *lines] if applied.duplicate else lines

    def _apply(self, batch: bytes) -> Applied:
        """Apply a batch on all machines, and compare them."""
        index = self._machine.applied_index + 1
        applied = self._machine.apply(index, batch)
        answer = replace(applied, awake=())
        rebuilt = self._rebuilt.apply(index, batch)
        unobserved = self._unobserved.apply(index, batch)
        for also in (rebuilt, unobserved, applied):
            _require_same("answers", replace(also, awake=()), answer)
            # The first batch after loading reports all themes with ready sessions as awake.
            if not set(unobserved.awake) <= set(also.awake):
                raise DivergedError(f"awake: {also.awake} lacks some of {unobserved.awake}")
        self._log.append((batch, applied))
        self._before = self._after
        self._compare()
        return applied

    def _compare(self) -> None:
        items = _everything(self._rebuilt)
        self._after = _records(items)
        if not self._reloads:
            return
        self._rebuilt = load(items)
        _require_same("digests", self._rebuilt.digest(), self._machine.digest())
        _require_same("indexes", _indexes(self._rebuilt), _indexes(self._machine))
        if self._capture is None:
            copy = load(_everything(self._machine))
            _require_same("digests", copy.digest(), self._machine.digest())
            _require_same("indexes", _indexes(copy), _indexes(self._machine))

    @property
    def _last(self) -> tuple[bytes, Applied]:
        if not self._log:
            raise ValueError("no batch since the last checkpoint")
        return self._log[-1]

    def _batch(self, command: Command) -> list[str]:
        arguments, sender = self._sender(command)
        arguments.finish()
        return self._propose(list(map(operation, command.children)), sender)

    def _again(self, command: Command) -> list[str]:
        _no_arguments(command)
        return self._applied_lines(self._apply(self._last[0]))

    def _operation(self, command: Command) -> list[str]:
        literal = ast.literal_eval(command.childless().rest)
        return self._send([None], [msgpack.packb(literal)], self._sender_from(Arguments("")))

    def _envelope(self, command: Command) -> list[str]:
        literal = ast.literal_eval(command.childless().rest)
        self._requested = []
        return self._applied_lines(self._apply(msgpack.packb(literal)))

    def _raw(self, command: Command) -> list[str]:
        batch = b""
        for word in command.childless().rest.split():
            matched = _RAW.fullmatch(word)
            if matched is None:
                raise ValueError(f"{word} is not hexadecimal")
            batch += bytes.fromhex(matched[1]) * int(matched[2] or 1)
        self._requested = []
        return self._applied_lines(self._apply(batch))

    def _advance(self, command: Command) -> list[str]:
        arguments, sender = self._sender(command.childless())
        by_ms = to_duration_ms(arguments.next("duration"))
        arguments.finish()
        lines = self._propose([Tick(self._machine.now_ms + by_ms)], sender)
        found: dict[EventKind, list[str]] = {}
        for event in self._last[1].events():
            found.setdefault(event.kind, []).append(f"s{event.session_id}")
        return [*lines, *(f"{kind.name.lower()} {' '.join(ids)}" for kind, ids in found.items())]

    def _reap(self, command: Command) -> list[str]:
        arguments, sender = self._sender(command.childless())
        count = int(arguments.get("count") or 100)
        arguments.finish()
        found = self._machine.stale(count)
        if not found:
            return ["nothing is stale"]
        stores = [Store(session_id, epoch, cause=Cause.STALE) for session_id, epoch in found]
        return self._propose(list(stores), sender)

    # Replacing the machine

    def _scenario(self, command: Command) -> list[str]:
        _no_arguments(command)
        self.finish()
        self._begin()
        return ["an empty state"]

    def _raise_level(self, command: Command) -> list[str]:
        level = to_int(_only_word(command, "level"))
        if self._machine.applied_index == 1:
            self._begin(LOWEST_LEVEL)
        elif level < self._machine.level:
            raise ValueError("an old level must be the first command of its scenario")
        self._apply(level_entry(level))
        return [f"the level is {level}"]

    def _show_functions(self, command: Command) -> list[str]:
        _no_arguments(command)
        machine, lines = self._machine, []
        for theme_id, function in sorted(machine.functions.items()):
            history = History(machine.history_of(theme_id)).name.lower()
            lines.append(f"{machine.theme_name(theme_id)}: history={history}")
            for one in reversed(function.declarations):
                words = [bytes_text(one.body), *(["decides"] if one is function.deciding else [])]
                words += [
                    f"{bytes_text(key)}(until {since_start(machine.pulse(key).expires_ms)})"
                    for key, worker in sorted(machine.workers.items())
                    if one.identity in worker.declared
                ]
                lines.append(" ".join([" ", *words]))
            if function.removal is not None:
                how = "abandoned" if function.removal.is_abandoned else "cancelled"
                lines.append(f"  its schedule was {how}")
        return lines or ["no functions"]

    def _show_deletions(self, command: Command) -> list[str]:
        _no_arguments(command)
        return [
            f"{'details' if one.only_details else 'all'} of s{one.session_id} "
            f"up to index {one.log_index}"
            for one in sorted(self._machine.deletions())
        ] or ["no deletions"]

    def _export_import(self, command: Command) -> list[str]:
        _no_arguments(command)
        digest = self._machine.digest()
        items = _everything(self._machine)
        self._machine = load(items)
        _require_same("digests", self._machine.digest(), digest)
        # A later restart loads the exported items.
        self._disk = Disk()
        self._disk.write(items)
        self._log = []
        return [f"same digest, {len(items)} items"]

    def _checkpoint(self, command: Command) -> list[str]:
        arguments = Arguments(command.childless().rest)
        part = arguments.rest()
        arguments.finish()
        if part not in ([], ["begin"], ["end"]):
            raise ValueError("use 'checkpoint', 'checkpoint begin' or 'checkpoint end'")
        if part != ["end"]:
            if self._capture is not None:
                raise ValueError("a checkpoint is already open")
            self._log = []
            self._digest_at_begin = self._machine.digest()
            self._capture = self._machine.capture_changes()
        if part == ["begin"]:
            return ["begun"]
        if self._capture is None:
            raise ValueError("no checkpoint has begun")
        items = [item for piece in self._capture.pieces(1) for item in piece]
        self._capture.commit()
        self._capture = None
        self._disk.write(items)
        _require_same("digests", self._load_disk().digest(), self._digest_at_begin)
        return [_checkpoint_line(item) for item in items[1:-1]] or ["nothing"]

    def _restart(self, command: Command) -> list[str]:
        _no_arguments(command)
        if self._capture is not None:
            raise ValueError("a checkpoint is still open")
        machine = self._load_disk()
        at = machine.applied_index
        for index, (batch, applied) in enumerate(self._log, at + 1):
            again = machine.apply(index, batch)
            _require_same("answers", replace(again, awake=()), replace(applied, awake=()))
        _require_same("digests", machine.digest(), self._machine.digest())
        self._machine = machine
        return [f"loaded index {at}, replayed {len(self._log)}"]

    def _load_disk(self) -> StateMachine:
        return (
            load(self._disk) if (META, 0) in self._disk else StateMachine(level=self._first_level)
        )

    # Showing the state

    def _show_session(self, command: Command) -> list[str]:
        session = self._machine.session(to_target(_only_word(command, "session")))
        return ["no such session"] if session is None else session_lines(session)

    def _show_timed_out(self, command: Command) -> list[str]:
        session = self._machine.session(to_target(command.rest))
        return ["yes" if session and self._machine.has_timed_out(session.session_id) else "no"]

    def _show_messages(self, command: Command) -> list[str]:
        session = self._machine.session(to_target(_only_word(command, "session")))
        return [
            f"{one.number}: {one.name} {bytes_text(one.data)}".strip()
            + ("" if one.at_ms == NEVER else f" at {since_start(one.at_ms)}")
            for one in self._machine.messages(0 if session is None else session.session_id)
        ] or ["none"]

    def _show_losses(self, command: Command) -> list[str]:
        _no_arguments(command)
        return [
            f"s{loss.session_id} theme={loss.theme_id} dropped_messages={loss.dropped_messages}"
            for loss in self._last[1].losses
        ] or ["none"]

    def _show_parked_messages(self, command: Command) -> list[str]:
        _no_arguments(command)
        ids = sorted(session.session_id for session in self._machine.sessions())
        messages = {id: self._machine.parked_message(id) for id in ids}
        return [
            f"s{id}: {message.name} {bytes_text(message.data)}".strip()
            + f" of s{message.session_id}"
            for id, message in messages.items()
            if message is not None
        ] or ["none"]

    def _show_values(self, command: Command) -> list[str]:
        target = to_target(_only_word(command, "session"))
        return [
            f"{name}={bytes_text(data)} at {since_start(at_ms)}"
            for session_id, name, at_ms, data in self._fields_of(VALUE)
            if session_id == target
        ] or ["none"]

    def _show_links(self, command: Command) -> list[str]:
        _no_arguments(command)
        counting = set(self._fields_of(PARENT))
        return [
            f"s{parent_id} to s{child_id}"
            + ("", " own", " own follows")[is_own]
            + ("", " notify", " notify of values")[notify]
            + ("" if (parent_id, generation) in counting else " (does not count)")
            for child_id, parent_id, generation, notify, is_own in self._fields_of(LINK)
        ] or ["none"]

    def _show_session_ids(self, command: Command) -> list[str]:
        _no_arguments(command)
        ids = sorted(session.session_id for session in self._machine.sessions())
        return [" ".join(f"s{one}" for one in ids) or "no sessions"]

    def _show_theme(self, command: Command) -> list[str]:
        theme = self._machine.theme(to_int(_only_word(command, "theme")))
        if theme is None:
            return ["no such theme"]
        counts = [
            f"{phase.name.lower()}={theme.counts[phase]}"
            for phase in Phase
            if phase and (phase < Phase.DONE or theme.counts[phase])
        ]
        words = [f"theme {theme.theme_id}", *counts, *(["paused"] if theme.paused else [])]
        policy = setting_words(POLICY_RANGES, theme.policy, Policy())
        return [" ".join(words), *([f"  policy {' '.join(policy)}"] if policy else [])]

    def _show_queue(self, command: Command) -> list[str]:
        theme = to_int(_only_word(command, "theme"))
        return [" ".join(f"s{one}" for one in self._machine.ready_ids(theme)) or "empty"]

    def _show_stale(self, command: Command) -> list[str]:
        arguments = Arguments(command.childless().rest)
        count = int(arguments.get("count") or 100)
        arguments.finish()
        found = self._machine.stale(count)
        return [f"s{one} epoch={epoch}" for one, epoch in found] or ["nothing is stale"]

    def _show_events(self, command: Command) -> list[str]:
        _no_arguments(command)
        return [event_line(event) for event in self._last[1].events()] or ["none"]

    def _show_awake(self, command: Command) -> list[str]:
        _no_arguments(command)
        return [" ".join(map(str, self._last[1].awake)) or "none"]

    def _show_changed(self, command: Command) -> list[str]:
        """Records that the last batch created (`+`), deleted (`-`) or changed (`~`)."""
        _no_arguments(command)
        lines: list[str] = []
        for place in sorted(self._before.keys() | self._after.keys(), key=_by_kind):
            before, after = self._before.get(place), self._after.get(place)
            if before is None and after is not None:
                lines.append(f"+ {record_name(after)}")
            elif after is None and before is not None:
                lines.append(f"- {record_name(before)}")
            elif before is not None and after is not None and before != after:
                lines += _change_lines(before, after)
        return lines or ["nothing"]

    def _show_clock(self, command: Command) -> list[str]:
        _no_arguments(command)
        machine = self._machine
        due_ms = machine.next_due_ms
        due = "never" if due_ms is None else since_start(due_ms)
        now = since_start(machine.now_ms)
        return [f"now={now} next_due={due} term={machine.term} index={machine.applied_index}"]

    def _show_windows(self, command: Command) -> list[str]:
        _no_arguments(command)
        lines: list[str] = []
        for proposer, incarnation, floor in self._fields_of(WINDOW):
            known = sorted(one[1] for one in self._fields_of(ANSWERS) if one[0] == proposer)
            numbers = " ".join(map(str, known)) or "nothing"
            lines.append(f"{proposer} incarnation={incarnation} floor={floor} has {numbers}")
        return lines or ["none"]

    def _show_consumers(self, command: Command) -> list[str]:
        _no_arguments(command)
        return [
            f"{bytes_text(consumer_id)} seen={since_start(seen_ms)}"
            for consumer_id, seen_ms in self._fields_of(CONSUMER)
        ] or ["none"]

    def _show_receipts(self, command: Command) -> list[str]:
        _no_arguments(command)
        return [
            f"{bytes_text(key)} expires={since_start(expires_ms)}"
            + (f" until s{unused_id} is used" if unused_id else "")
            for key, _, expires_ms, _, unused_id in self._fields_of(RECEIPT)
        ] or ["none"]

    def _fields_of(self, kind: int) -> list[tuple[Any, ...]]:
        items = sorted(self._after.items(), key=lambda pair: _by_kind(pair[0]))
        return [item.fields or () for _, item in items if item.kind == kind]

    def _show_limits(self, command: Command) -> list[str]:
        _no_arguments(command)
        words = setting_words(LIMIT_RANGES, self._machine.limits, LIMITS)
        return [" ".join(words) or "all are the default"]

    def _show_size(self, command: Command) -> list[str]:
        _no_arguments(command)
        themes = sorted(self._machine.themes(), key=lambda theme: theme.theme_id)
        return [
            f"{self._machine.session_count} sessions, {self._machine.size_bytes} bytes",
            *(
                f"  theme {theme.theme_id}: {self._machine.theme_bytes(theme)} bytes"
                for theme in themes
            ),
        ]


def _no_arguments(command: Command) -> None:
    Arguments(command.childless().rest).finish()


def _only_word(command: Command, what: str) -> str:
    arguments = Arguments(command.childless().rest)
    word = arguments.next(what)
    arguments.finish()
    return word


def _by_kind(place: tuple[int, Identity]) -> tuple[int, int, str]:
    kind, identity = place
    return (kind, identity, "") if isinstance(identity, int) else (kind, 0, str(identity))


def _change_lines(before: Item, after: Item) -> list[str]:
    if after.kind != META:
        return [f"~ {record_name(after)}"]
    names = (*FIELDS[META], "members")
    pairs = zip(names, before.fields or (), after.fields or (), strict=False)
    # The index of the last applied entry is not part of the state.
    names = [name for name, old, new in pairs if old != new and name != "applied_index"]
    return [f"~ state {' '.join(names)}"] if names else []


def _checkpoint_line(item: Item) -> str:
    if item.fields is None:
        return f"delete {record_name(item)}"
    line = f"write {record_name(item)}"
    if item.kind != SESSION:
        return line
    chunk_count = dict(zip(FIELDS[SESSION], item.fields, strict=True))["chunk_count"]
    if not item.chunks:
        return f"{line}, none of its {chunk_count} chunks"
    return f"{line}, chunks from {item.first_chunk} of {chunk_count}"
