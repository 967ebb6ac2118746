"""Prints tables for people, and lines for programs.

On a terminal, rows are drawn as a table. Elsewhere, each row is a line with tabs between the
columns. With `--json`, each object is a line of JSON.
"""

import codecs
import contextlib
import json
import os
import re
import select
import sys
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from threading import Thread
from typing import TextIO, TypeVar

import msgspec
from rich.console import Console
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from ritornello.runs.lines import one_line, utc

T = TypeVar("T")

console = Console()
errors = Console(stderr=True)

_KIB = 1024
_CONTROLS = re.compile(r"\r(?!\n)|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_UNESCAPED = re.compile(r"[^\x00-~]")  # msgspec escapes only the control characters before these
_PART_ROWS = 200  # a long table is drawn in parts of this length


def is_terminal() -> bool:
    return sys.stdout.isatty()


def when_unread(call: Callable[[], object] = lambda: os._exit(0)) -> None:
    """Watch the output pipe in a thread, and call a function when the pipe's reader exits."""
    if sys.platform == "win32":
        return  # Windows cannot watch a pipe, so only the next write notices the exit
    readers = select.poll()
    readers.register(1, select.POLLHUP)  # macOS ignores a descriptor whose event mask is 0

    def watch() -> None:
        # macOS cannot watch terminals and other devices, and reports another event at once.
        if any(event & (select.POLLERR | select.POLLHUP) for _, event in readers.poll()):
            call()

    Thread(target=watch, daemon=True).start()


def discard_output() -> None:
    """Discard the buffered output, so that flushing it at exit does not fail again."""
    with contextlib.suppress(OSError):  # tests replace stdout with an object that is no file
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def say(text: str) -> None:
    """Print a line, and flush the output."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def write(text: str) -> None:
    """Print text of users with its lines and tabs, but without other control characters."""
    sys.stdout.write(escaped(_CONTROLS.sub("\N{REPLACEMENT CHARACTER}", text), sys.stdout))
    sys.stdout.flush()


def note(text: str) -> None:
    """Print a line on standard error."""
    sys.stderr.write(text + "\n")
    sys.stderr.flush()


def say_json(value: object) -> None:
    """Print an object as a line of JSON. Data is in Base64.

    Unprintable characters are escaped. If the output is not UTF-8, so are all others than ASCII.
    """
    is_utf_8 = codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"

    def shown(match: re.Match[str]) -> str:
        return match[0] if is_utf_8 and match[0].isprintable() else json.dumps(match[0])[1:-1]

    say(_UNESCAPED.sub(shown, msgspec.json.encode(value).decode()))


def row(cells: Sequence[object]) -> None:
    """Print a row as a line, and flush the output."""
    say("\t".join(map(plain, cells)))


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print rows. A long table is drawn in parts.

    If `rows` raises an error, the rows before it are still drawn.
    """
    if not is_terminal():
        for cells in rows:
            row(cells)
        return

    drawn = _empty(columns)
    try:
        for cells in rows:
            if drawn.row_count == _PART_ROWS:
                console.print(drawn)
                drawn = _empty(columns)
            # Use `Text`, so that brackets in a key are not read as markup.
            drawn.add_row(*(Text(escaped(plain(cell), sys.stdout)) for cell in cells))
    except BaseException:
        if drawn.row_count:
            console.print(drawn)
        raise
    console.print(drawn)


def listing(
    columns: Sequence[str],
    row_of: Callable[[T], Sequence[object]],
    records: Iterable[T],
    *,
    is_json: bool,
) -> None:
    """Print objects as the rows of a table, or as lines of JSON."""
    if is_json:
        for record in records:
            say_json(record)
    else:
        table(columns, map(row_of, records))


def _empty(columns: Sequence[str]) -> Table:
    drawn = Table(header_style="bold", box=None, pad_edge=False)
    for column in map(escape, columns):
        drawn.add_column(column, overflow="fold")  # a truncated key is useless
    return drawn


def escaped(text: str, stream: TextIO) -> str:
    """Escape the characters that the encoding of a stream does not have."""
    encoding = stream.encoding or "utf-8"
    return text.encode(encoding, "backslashreplace").decode(encoding)


def plain(value: object) -> str:
    """Make a value safe to print."""
    return one_line("-" if value is None else value)


def moment(at_ms: int | None) -> str | None:
    """Format a time in UTC (RFC 3339)."""
    return None if at_ms is None else utc(at_ms)


def duration(took_ms: int | None) -> str | None:
    """Format a duration, such as 12 ms, 1.5 s or 2:00:05."""
    if took_ms is None:
        return None
    if took_ms < 1000:  # noqa: PLR2004 - a second
        return f"{took_ms} ms"
    if took_ms < 60_000:  # noqa: PLR2004 - a minute
        return f"{took_ms / 1000:.1f} s"
    return str(timedelta(seconds=took_ms // 1000))


def size(size_bytes: int) -> str:
    """Format a size, such as 1.5 MiB."""
    amount = float(size_bytes)
    for unit in ("B", "KiB", "MiB", "GiB"):
        if amount < _KIB:
            return f"{amount:.0f} {unit}" if unit == "B" else f"{amount:.1f} {unit}"
        amount /= _KIB
    return f"{amount:.1f} TiB"


def text_of(data: bytes) -> str:
    """Make data safe to print. Bytes that are not text are replaced."""
    return plain(data.decode(errors="replace").replace("\n", " "))
