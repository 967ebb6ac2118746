"""Finds a task by its path, such as `shop.mails.welcome`.

Anybody who can start a run chooses that path. So a module is imported only if it is known to have
tasks, and only a `Task` is ever called.
"""

import ast
import re
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from django.apps import apps

from ritornello.django.conf import MODULE, imports
from ritornello.django.tasks.library import TASK_CLASSES, InvalidTask, Task
from ritornello.functions.for_tasks import as_own

_LIBRARY = re.compile(rb"django[._]tasks|from django import")
_SCHEDULE = re.compile(rb"\b(cron|every)\s*=")
_DECORATORS = {"task", "tasks.task", "django.tasks.task", "django_tasks.task"}


def find_task(path: str) -> Task:
    """Return the task with this `module_path`. Raises `InvalidTask`, and errors of its module."""
    module, _, name = path.rpartition(".")
    if all(part.isidentifier() for part in path.split(".")) and _may_import(module, name):
        names = vars(import_module(module))
        # After `welcome = task(send)`, a task has another name than its function.
        for candidate in (names.get(name, ""), *names.values()):
            # `isinstance` would evaluate lazy objects.
            if issubclass(type(candidate), TASK_CLASSES) and candidate.module_path == path:
                return candidate
    missing = InvalidTask(
        f"this program has no task {path}. If it is new, deploy it. If it is not written with "
        '@task, add its module to RITORNELLO["IMPORTS"]'
    )
    raise as_own(missing)


def modules_with_schedules() -> Iterator[str]:
    """Each `tasks.py` of an installed app that seems to have a schedule."""
    for module in (f"{config.name}.tasks" for config in apps.get_app_configs()):
        sources = (file.read_bytes() for file in _files_of(module))
        if any(_LIBRARY.search(source) and _SCHEDULE.search(source) for source in sources):
            yield module


def is_imported_at_start(module: str) -> bool:
    """Whether workers import a module when they start."""
    durable = [f"{config.name}.{MODULE}" for config in apps.get_app_configs()]
    return module in {*imports(), *durable, *modules_with_schedules()}


def _may_import(module: str, name: str) -> bool:
    if module in sys.modules:
        return True
    is_usual = any(module == f"{config.name}.tasks" for config in apps.get_app_configs())
    return any(is_usual or _defines(file.read_bytes(), name) for file in _files_of(module))


def _files_of(module: str) -> Iterator[Path]:
    """Find the source of a module without importing its packages."""
    top, *rest = module.split(".")
    try:
        spec = find_spec(top)
    except ValueError:  # a module such as `__main__` may have no spec
        return
    if spec is None:
        return

    candidates = []
    if rest:
        for folder in spec.submodule_search_locations or ():
            stem = Path(folder, *rest)
            candidates += [stem / "__init__.py", stem.with_suffix(".py")]
    else:
        candidates.append(Path(spec.origin or ""))
    yield from (path for path in candidates if path.suffix == ".py" and path.is_file())


def _defines(source: bytes, name: str) -> bool:
    """Whether a module uses Django's tasks, and has a function with this name below `@task`."""
    if not _LIBRARY.search(source):
        return False
    return any(
        ast.unparse(decorator).partition("(")[0] in _DECORATORS
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == name
        for decorator in node.decorator_list
    )
