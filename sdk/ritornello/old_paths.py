"""Lets pickles of earlier releases load. A pickle names the module that defined each class."""

import sys
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec

from ritornello import functions, sync
from ritornello.app.async_app import App, FunctionWorker
from ritornello.functions.backend.large_values import Cleaned
from ritornello.sessions.client import Client, Txn
from ritornello.sessions.session import Opening, Session
from ritornello.sessions.session_base import HeldSession, NotAVerdict, NoVerdictWarning
from ritornello.workers.async_worker import Handler, Worker
from ritornello.workers.base import Handled, TooManyFailures, WorkerOptions, _DifferentSessions

_CLASSES: dict[str, tuple[type, ...]] = {
    "client": (Client, Txn),
    "functions.app": (App, FunctionWorker),
    "functions.world": (),  # Python imports the parent of the next module first
    "functions.world.large": (Cleaned,),
    "handlers": (Handled, TooManyFailures, WorkerOptions, _DifferentSessions),
    "held": (HeldSession, NotAVerdict, NoVerdictWarning),
    "session": (Opening, Session),
    "sync.app": (sync.App, sync.FunctionWorker),
    "sync.client": (sync.Client, sync.Txn),
    "sync.functions": (sync.Function, sync.Run, sync.Starter),
    "sync.session": (sync.Session,),
    "sync.steps": (sync.Step,),
    "sync.worker": (sync.Handler, sync.Worker),
    "worker": (Handler, Worker),
}


def register() -> None:
    """Add a module for each old path. It has only these classes."""
    for path, classes in _CLASSES.items():
        module = module_from_spec(ModuleSpec(f"ritornello.{path}", None))
        vars(module).update({kind.__name__: kind for kind in classes})
        sys.modules[module.__name__] = module

    # That package has exported these names, but cannot import them from a higher layer.
    vars(functions).update(App=App, FunctionWorker=FunctionWorker)
