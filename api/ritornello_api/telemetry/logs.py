"""The format of the log: a JSON object per line, or coloured lines for people.

Lines come from `logging.getLogger(__name__)`, with named values in `extra`. structlog formats them:

    {"time": "2026-01-02T03:04:05.678Z", "level": "info", "logger": "ritornello_cluster.replica",
     "node": "node-1", "request_id": "4f1c...", "message": "node-1 leads in term 3"}

Lines that are logged during a request, or in a task that it has started, have its id. Exceptions
are logged with their types, messages and places in the code, never with values of variables. The
code that logs a message must leave out secrets, keys and payloads.
"""

import json
import logging
import os
import sys
import time
from collections.abc import MutableMapping
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial
from typing import Any, TextIO

import structlog
from structlog.dev import (
    Column,
    ConsoleRenderer,
    KeyValueColumnFormatter,
    LogLevelColumnFormatter,
    plain_traceback,
)
from structlog.stdlib import ProcessorFormatter
from structlog.tracebacks import ExceptionDictTransformer
from structlog.typing import Processor, WrappedLogger

from ritornello_api.telemetry.log_thread import LogThread

Line = MutableMapping[str, Any]

_FIRST = ("time", "level", "logger", "node", "request_id", "message")
_FRAMES_MAX = 30
_LEVEL_CHARS = len("critical")

# ANSI codes. If several nodes share a terminal, their names are shown in different colours.
_RESET = "\033[0m"
_BRIGHT = "\033[1m"
_DIM = "\033[2m"
_LEVEL_COLOURS = {
    "debug": _DIM,
    "info": "\033[32m",
    "warning": "\033[33m",
    "error": "\033[31m",
    "critical": "\033[1;31m",
}
_NODE_COLOURS = ("\033[36m", "\033[35m", "\033[34m", "\033[33m", "\033[32m", "\033[96m", "\033[95m")

# Control characters are escaped: they could start a new line, or send commands to the terminal.
_CONTROLS = {code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0))}

# The id of the current request.
request_id: ContextVar[str | None] = ContextVar("request_id", default=None)


def configure(format: str, level: str, node_id: str) -> None:  # noqa: A002 - the setting's name
    """Log to standard error from a thread. `format` and `level` are values of the settings.

    A second call replaces the handler of the first call, and keeps handlers of other code.
    """
    stream = sys.stderr
    handler = LogThread(stream.fileno(), stream.encoding)
    is_console = format == "console" or (format == "auto" and stream.isatty())
    processors: list[Processor] = [
        structlog.stdlib.add_logger_name,
        structlog.stdlib.add_log_level,
        structlog.processors.StackInfoRenderer(),
        structlog.stdlib.ExtraAdder(),
        partial(_add_common_fields, node_id),
        *(_console(node_id, wants_colours(stream)) if is_console else _json()),
    ]
    handler.setFormatter(ProcessorFormatter(processors=processors))

    root = logging.getLogger()
    for old in [installed for installed in root.handlers if isinstance(installed, LogThread)]:
        root.removeHandler(old)
        old.close()
    root.addHandler(handler)
    root.setLevel(level.upper())
    logging.captureWarnings(capture=True)


def flush() -> None:
    """Wait until all lines are written, unless the log hangs."""
    for handler in logging.getLogger().handlers:
        handler.flush()


def dropped_lines() -> int:
    """The number of lines that could not be written."""
    return sum(
        handler.dropped
        for handler in logging.getLogger().handlers
        if isinstance(handler, LogThread)
    )


def _add_common_fields(node_id: str, _logger: WrappedLogger, _method: str, line: Line) -> Line:
    """Add the time, the node and the request to a line, and put the common fields first."""
    record: logging.LogRecord = line.pop("_record")
    line.pop("_from_structlog", None)
    line["time"] = record.created
    line["node"] = node_id
    line["message"] = str(line.pop("event", ""))
    if (current_id := request_id.get()) is not None:
        line.setdefault("request_id", current_id)
    ordered = {name: line.pop(name) for name in _FIRST if name in line}
    return {**ordered, **line}


def _json() -> list[Processor]:
    transformer = ExceptionDictTransformer(show_locals=False, max_frames=_FRAMES_MAX)
    return [
        _utc_time,
        structlog.processors.ExceptionRenderer(transformer),
        structlog.processors.JSONRenderer(serializer=_dumps),
    ]


def _utc_time(_logger: WrappedLogger, _method: str, line: Line) -> Line:
    moment = datetime.fromtimestamp(line["time"], UTC)
    line["time"] = moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return line


def _dumps(line: Line, **_options: object) -> str:
    """Encode a line as ASCII. Values that JSON does not allow are converted to strings."""
    try:
        return json.dumps(line, default=str, allow_nan=False)
    except TypeError, ValueError:  # an invalid key, NaN, or a cycle
        return json.dumps({str(name): str(value) for name, value in line.items()})


def _console(node_id: str, has_colours: bool) -> list[Processor]:  # noqa: FBT001 - private
    def colour(code: str) -> str:
        return code if has_colours else ""

    reset = colour(_RESET)

    def column(style: str) -> KeyValueColumnFormatter:
        """A column with only the value, not `name=value`."""
        return KeyValueColumnFormatter(None, colour(style), reset, _on_one_line)

    node_colour = _NODE_COLOURS[sum(node_id.encode()) % len(_NODE_COLOURS)]
    levels = {name: colour(code) for name, code in _LEVEL_COLOURS.items()}
    columns = [
        Column("time", column(_DIM)),
        Column("level", LogLevelColumnFormatter(levels, reset, _LEVEL_CHARS)),
        Column("node", column(node_colour)),
        Column("message", column(_BRIGHT)),
        Column("logger", column(_DIM)),
        Column("", KeyValueColumnFormatter(colour(_DIM), "", reset, _on_one_line)),
    ]
    renderer = ConsoleRenderer(
        columns=columns, exception_formatter=plain_traceback, sort_keys=False
    )
    return [_local_time, structlog.processors.format_exc_info, _exception_text, renderer]


def _exception_text(_logger: WrappedLogger, _method: str, line: Line) -> Line:
    if isinstance(text := line.get("exception"), str):
        line["exception"] = "\n".join(map(_on_one_line, text.splitlines()))
    return line


def _local_time(_logger: WrappedLogger, _method: str, line: Line) -> Line:
    created_s = line["time"]
    milliseconds = int(created_s % 1 * 1000)
    line["time"] = f"{time.strftime('%H:%M:%S', time.localtime(created_s))}.{milliseconds:03}"
    return line


def _on_one_line(value: object) -> str:
    text = str(value).translate(_CONTROLS)
    return text.encode("utf-8", "backslashreplace").decode()  # this escapes lone surrogates


def wants_colours(stream: TextIO) -> bool:
    """Whether to use colours: NO_COLOR and FORCE_COLOR override what the terminal suggests."""
    if os.environ.get("NO_COLOR"):
        return False
    return stream.isatty() or bool(os.environ.get("FORCE_COLOR"))
