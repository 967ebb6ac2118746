"""Restarts a command when a source file of its program changes, for development."""

import atexit
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from ritornello.cli.worker.processes import begin_again
from ritornello.cli.worker.stopping import tell

_LOOK_S = 0.5
_END_S = 12.0  # time for returning the current runs; longer than `Overtime` needs by default


class Reloader:
    """Watches the files of all imported modules."""

    def __init__(self) -> None:
        """Create this object before the program is imported."""
        self._begun_s = time.time()
        self._seen: dict[str, float | None] = {}  # modification times; None if the file is missing
        self._more: set[str] = set()  # files that could not be imported
        self._has_changed = False
        self._folder = Path.cwd()  # the program may change it
        self._restore_terminal = _save_terminal()
        self.before_restart: Callable[[], object] = str
        atexit.register(self.at_end)  # called after the program's own `atexit` functions

    def watch(self) -> None:
        """When a file changes, let the worker return its runs, and restart."""
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        self._wait()
        self._has_changed = True
        os.kill(os.getpid(), signal.SIGQUIT)
        time.sleep(_END_S)
        self._restart()  # the worker has not stopped in time

    def at_end(self) -> None:
        """Restart instead of exiting, if a file has changed."""
        if self._has_changed:
            self._restart()

    def _restart(self) -> NoReturn:
        self.before_restart()
        self._restore_terminal()
        with suppress(OSError):  # the new process says what is missing
            os.chdir(self._folder)
        begin_again()

    def wait_after(self, error: BaseException) -> NoReturn:
        """Wait for a change after a failed import, and restart."""
        found: BaseException | None = error
        while found is not None:
            self._more |= _files_in(found, self._folder)
            found = found.__cause__ or found.__context__
        self._wait()
        self._restart()

    def _wait(self) -> None:
        while (file := self._changed()) is None:
            time.sleep(_LOOK_S)
        tell(f"{os.path.relpath(self._folder / file, self._folder)} has changed: restarting")

    def _changed(self) -> str | None:
        modules = map(_file_of, list(sys.modules.values()))
        for file in {*filter(None, modules), *self._more}:
            changed_s = _changed_s(self._folder / file)
            if file not in self._seen:
                self._seen[file] = changed_s
                # The file may have been changed while it was imported.
                if changed_s is not None and self._begun_s < changed_s <= time.time():
                    return file
            elif self._seen[file] != changed_s:
                return file
        return None


def _save_terminal() -> Callable[[], None]:
    """Returns a function that restores the terminal, for example after a debugger's prompt."""
    if sys.platform == "win32" or not os.isatty(0):
        return lambda: None
    import termios  # noqa: PLC0415 - Windows does not have it

    modes = termios.tcgetattr(0)

    def restore() -> None:
        with suppress(OSError, termios.error):
            if os.tcgetpgrp(0) == os.getpgrp():  # a background job would be stopped
                termios.tcsetattr(0, termios.TCSANOW, modes)

    return restore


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
    found = {one.filename for one in traceback.extract_tb(error.__traceback__)}
    if isinstance(error, SyntaxError) and error.filename:
        found.add(error.filename)
    if isinstance(error, ModuleNotFoundError) and error.name:
        place = folder.joinpath(*error.name.split("."))
        found |= {f"{place}.py", str(place / "__init__.py")}
    return found
