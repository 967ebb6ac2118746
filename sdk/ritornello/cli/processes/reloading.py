"""Restarts a command when a source file of its program changes, for development."""

import os
import signal
import sys
import threading
import time
import traceback
from pathlib import Path
from typing import NoReturn

from ritornello.cli.processes.restarting import Restart
from ritornello.cli.processes.stopping import tell

_POLL_S = 0.5
# Time for returning the current runs; longer than `ShutdownDeadline` needs by default
_END_S = 12.0


class Reloader:
    """Watches the files of all imported modules."""

    def __init__(self, restart: Restart) -> None:
        """Create this object before the program is imported."""
        self._begun_s = time.time()
        self._seen: dict[str, float | None] = {}  # modification times; None if the file is missing
        self._failed_files: set[str] = set()  # files that could not be imported
        self._has_changed = False
        self._folder = restart.folder
        self._restart = restart.now
        restart.reasons.append(lambda: self._has_changed)

    def watch(self) -> None:
        """When a file changes, let the worker return its runs, and restart."""
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        self._wait()
        self._has_changed = True
        os.kill(os.getpid(), signal.SIGQUIT)
        time.sleep(_END_S)
        self._restart()  # the worker has not stopped in time

    def wait_after(self, error: BaseException) -> NoReturn:
        """Wait for a change after a failed import, and restart."""
        cause: BaseException | None = error
        while cause is not None:
            self._failed_files |= _files_in(cause, self._folder)
            cause = cause.__cause__ or cause.__context__
        self._wait()
        self._restart()

    def _wait(self) -> None:
        while (file := self._find_changed_file()) is None:
            time.sleep(_POLL_S)
        tell(f"{os.path.relpath(self._folder / file, self._folder)} has changed: restarting")

    def _find_changed_file(self) -> str | None:
        modules = map(_file_of, list(sys.modules.values()))
        for file in {*filter(None, modules), *self._failed_files}:
            changed_s = _changed_s(self._folder / file)
            if file not in self._seen:
                self._seen[file] = changed_s
                # The file may have been changed while it was imported.
                if changed_s is not None and self._begun_s < changed_s <= time.time():
                    return file
            elif self._seen[file] != changed_s:
                return file
        return None


def _file_of(module: object) -> str | None:
    """The file of a module. Does not run the code of a lazy module, which may raise anything."""
    try:
        file = object.__getattribute__(module, "__dict__").get("__file__")
    except AttributeError:
        return None
    return file if isinstance(file, str) else None


def _changed_s(file: Path) -> float | None:
    try:
        return file.stat().st_mtime
    except OSError:
        return None


def _files_in(error: BaseException, folder: Path) -> set[str]:
    """The files in an error's traceback, and the possible files of a missing module."""
    files = {frame.filename for frame in traceback.extract_tb(error.__traceback__)}
    if isinstance(error, SyntaxError) and error.filename:
        files.add(error.filename)
    if isinstance(error, ModuleNotFoundError) and error.name:
        path = folder.joinpath(*error.name.split("."))
        files |= {f"{path}.py", str(path / "__init__.py")}
    return files
