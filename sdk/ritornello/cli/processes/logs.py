"""The log of a worker, unless its program configures logging."""

import logging
import sys
from contextlib import suppress

from ritornello import logs
from ritornello.runs.lines import one_line
from ritornello.workers.tracebacks import causes_of


def show_log(label: str) -> None:
    """Show log messages, unless the program configures logging. Set the client's level to INFO."""
    handler = logging.StreamHandler()
    handler.setFormatter(_AsText(f"{label}%(levelname)s", shows_codes=_is_terminal()))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    logger = logging.getLogger("ritornello")
    if logger.level == logging.NOTSET:
        logger.setLevel(logging.INFO)


def _is_terminal() -> bool:
    try:
        return sys.stderr.isatty()
    except AttributeError, ValueError:  # the program has replaced or closed the stream
        return False


class _AsText(logging.Formatter):
    """Adds the current run to a message. Users' texts cannot fake a record or steer a terminal."""

    def __init__(self, prefix: str, *, shows_codes: bool) -> None:
        super().__init__(prefix)
        self._shows_codes = shows_codes  # only on a terminal, because scripts may parse the lines

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides `logging`
        run = logs._label()
        session_id = logs.fields().get("session_id")
        is_named = run in record.message or f"session {session_id} of" in record.message
        names_run = str(record.name).startswith("ritornello.") and is_named
        shown = f"[{run}] " if run and not names_run else ""
        return f"{super().formatMessage(record)} {shown}{record.message}"

    def format(self, record: logging.LogRecord) -> str:
        first, *others = super().format(record).split("\n")
        is_ours = str(record.name).partition(".")[0] == "ritornello"
        code = getattr(record, "code", None)
        if self._shows_codes and is_ours and code:
            first += f" code={code}"

        texts = [record.message]
        if record.exc_info and record.exc_info[1] is not None:
            for error in causes_of(record.exc_info[1]):
                with suppress(Exception):  # `__str__` is the user's code
                    texts += ["\n" + str(note) for note in getattr(error, "__notes__", ())]
                    texts.append(str(error))

        # Indent the further lines of messages and errors, so that none looks like a new record.
        user_lines = {line for text in texts for line in text.split("\n")[1:] if line}
        lines = [first, *(f"    {line}" if line in user_lines else line for line in others)]
        return "\n".join(one_line(line.expandtabs(4)) for line in lines)
