"""Finds a program's app by its name: `shop:app`."""

import os
import sys
import traceback
from collections.abc import Iterable
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import LazyImportType, ModuleType

from ritornello.app.base import AppBase
from ritornello.runs.lines import one_line
from ritornello.workers.base import WorkerBase


class NoAppError(ValueError):
    """The app does not exist, or has no handlers or functions."""


class BrokenModuleError(NoAppError):
    """The module raised an error during its import."""

    def __init__(self, module: str, error: BaseException) -> None:
        kind = type(error).__name__
        why = f"{kind}: {error}".partition("\n")[0]
        if "un-acquired lock" in why and "gevent.monkey" in sys.modules:
            why += (
                ". gevent cannot patch during this import, so let it patch first: "
                "python -m gevent.monkey --module ritornello.cli ..."
            )
        super().__init__(f"{module} cannot be imported: {one_line(why)}")
        trace = error.__traceback__
        while trace is not None and _is_importing(trace.tb_frame.f_code.co_filename):
            trace = trace.tb_next
        self.story = "".join(traceback.format_exception(type(error), error, trace))


def _is_importing(file: str) -> bool:
    return file in {__file__, import_module.__code__.co_filename} or file.startswith("<frozen ")


def find(name: str) -> tuple[str, AppBase]:
    """Find `module:app`, or the only app of `module`. Raises `NoAppError`.

    Returns the app's full name, and the app. Modules in the working directory come first.
    """
    module_name, _, path = name.partition(":")
    module = _load_module(module_name, name)
    apps = {
        attribute: value for attribute, value in vars(module).items() if isinstance(value, AppBase)
    }
    choices = " or ".join(f"{module_name}:{attribute}" for attribute in apps)

    if not path:
        if not apps and LazyImportType in map(type, vars(module).values()):
            advice = f"If it is a lazy import, name it: {module_name}:app"
            raise NoAppError(f"{_describe(module)} has no app. {advice}")
        if not apps:
            raise NoAppError(
                f"{_describe(module)} has no app: create one with `app = ritornello.App()`"
                + _advice_for_workers(vars(module).values())
            )
        if len({id(candidate.aio) for candidate in apps.values()}) > 1:
            raise NoAppError(f"{_describe(module)} has several apps: choose {choices}")
        path = next(iter(apps))

    try:
        app = attrgetter(path)(module)
    except AttributeError:
        advice = f"; did you mean {choices}?" if choices else ""
        raise NoAppError(f"{_describe(module)} has no {path}{advice}") from None
    except (Exception, SystemExit) as error:  # from a lazy import
        raise BrokenModuleError(module_name, error) from error
    if not isinstance(app, AppBase):
        kind = type(app).__name__
        raise NoAppError(
            f"{module_name}:{path} is a {kind}, not a ritornello.App{_advice_for_workers([app])}"
        )
    if not app._parts.work:
        raise NoAppError(
            f"{module_name}:{path} has no functions: define one with @{path}.function. If they are "
            f"in other modules, import these in {module_name}. The same holds for @{path}.handler"
        )
    return f"{module_name}:{path}", app


def _advice_for_workers(values: Iterable[object]) -> str:
    # `isinstance` would evaluate lazy objects.
    has_worker = any(issubclass(type(value), WorkerBase) for value in values)
    return (
        ", and a Worker cannot be run: define its handlers with @app.handler" if has_worker else ""
    )


def _describe(module: ModuleType) -> str:
    return f"{module.__name__} ({getattr(module, '__file__', None) or 'a folder'})"


def _load_module(name: str, argument: str) -> ModuleType:
    """Import a module. `argument` is what the user wrote, for errors."""
    if name.endswith(".py") or not all(part.isidentifier() for part in name.split(".")):
        raise NoAppError(_advice_for_file(name, argument))

    directory = str(Path.cwd())
    if sys.path[0] != directory:
        sys.path.insert(0, directory)
    # With PYTHON_LAZY_IMPORTS=all, a module that only defines handlers would never be imported.
    sys.set_lazy_imports("normal")

    try:
        return import_module(name)
    except (Exception, SystemExit) as error:
        # If the module or one of its packages is missing, the name is wrong. Any other error comes
        # from the module's own code.
        missing = error.name if isinstance(error, ModuleNotFoundError) else None
        if missing and f"{name}.".startswith(f"{missing}."):
            parent, _, last = name.rpartition(".")
            if missing == name == argument and hasattr(sys.modules.get(parent), last):
                raise NoAppError(f"write {parent}:{last}, not {name}") from None
            raise NoAppError(
                f"there is no module {missing} in {directory}, or in the installed packages"
            ) from error
        raise BrokenModuleError(name, error) from error


def _advice_for_file(name: str, argument: str) -> str:
    """Say which module to name instead of the path of a file or folder."""
    path = Path(os.path.relpath(name.removesuffix(".py") or "."))
    outside = path.parts[:1] == ("..",)
    names = (path.name,) if outside else path.parts
    if not names or not all(part.isidentifier() for part in names):
        return f"{name!r} is not a module name, such as 'shop'"
    advice = f"write {'.'.join(names)}{argument[len(name) :]}, not {one_line(argument)}"
    return f"{advice}, and run the command in {one_line(str(path.parent))}" if outside else advice
