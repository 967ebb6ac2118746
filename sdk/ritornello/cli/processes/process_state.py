"""Restores what all runs of a process share: the working directory, and the standard streams."""

import logging
import os
import sys
import threading
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from ritornello.cli.processes.wording import wording
from ritornello.common.log import Log

_log = Log("ritornello")

_STREAMS = ("stdin", "stdout", "stderr")


class ProcessState:
    """The directory and the streams of this process, as the program's import has left them."""

    def __init__(self) -> None:
        self._folder = _folder()
        self._suspects: set[object] | None = None  # the runs that may have changed the directory
        self._copies: dict[int, int] = {}  # a duplicate of each standard descriptor
        self._lock = threading.Lock()
        for number in range(len(_STREAMS)):
            with suppress(OSError):  # the program has closed the stream
                if os.get_inheritable(number) and not _is_closed(number):
                    self._copies[number] = os.dup(number)

    def restore(self, busy: Collection[object], batches: Collection[object] = ()) -> None:
        """Undo what earlier runs have done. Call this before a run, with the runs in progress."""
        folder = _folder()
        if folder != self._folder or self._suspects is not None:
            with self._lock:
                self._restore_folder(_folder(), {*busy, *batches})

        for number, copy in self._copies.items():
            if _is_closed(number):
                with self._lock, suppress(OSError):  # a step has closed the copy too
                    _restore_stream(number, copy)

    def _restore_folder(self, folder: str, busy: set[object]) -> None:
        # A run that is in progress may still need the directory that it has chosen.
        self._suspects = busy if self._suspects is None else self._suspects & busy
        if folder != self._folder and folder and self._suspects:
            return
        self._suspects = None
        if folder == self._folder:
            return

        try:
            os.chdir(self._folder)
        except OSError as error:
            _log.error(
                "cannot restore the working directory: %s",
                error,
                extra={"code": "directory_missing"},
            )
            self._folder = folder
        else:
            _log.warning(
                "a %s changed the working directory, which all %s share; the worker restored %s",
                wording.run,
                wording.runs,
                self._folder,
                extra={"code": "directory_changed"},
            )


def _folder() -> str:
    """The working directory; empty if it was deleted."""
    try:
        return os.getcwd()  # noqa: PTH109 - before each run, and a `Path` is slow
    except OSError:
        return ""


def _is_closed(number: int) -> bool:
    stream = getattr(sys, _STREAMS[number])
    try:
        if getattr(stream, "closed", False):
            return True
        # A standard stream is inheritable, and Python's own files and sockets are not. So if the
        # descriptor is not inheritable, such a file has reused its number.
        return not os.get_inheritable(number) and _descriptor(stream) == number
    except OSError, ValueError:  # ValueError: the stream's buffer was detached
        return True


def _descriptor(stream: Any) -> int | None:  # noqa: ANN401 - programs replace the streams
    try:
        return int(stream.fileno())
    except AttributeError, OSError, ValueError:
        return None


def _restore_stream(number: int, copy: int) -> None:
    if not _is_closed(number):  # another thread was faster
        return
    try:
        os.fstat(number)
    except OSError:
        os.dup2(copy, number)

    name = _STREAMS[number]
    old = getattr(sys, name)
    new = open(  # noqa: SIM115 - stays open
        number if os.get_inheritable(number) else copy,
        "w" if number else "r",
        buffering=1,
        encoding=getattr(old, "encoding", None),
        errors="backslashreplace",
        closefd=False,
    )
    setattr(sys, name, new)

    for handler in (*logging.getLogger().handlers, *_log.logger.handlers):
        if isinstance(handler, logging.StreamHandler) and handler.stream is old:
            handler.stream = new
    _log.warning(
        "a %s closed %s, which all %s share; the worker reopened it. Do not close it",
        wording.run,
        name,
        wording.runs,
        extra={"code": "stream_closed"},
    )
