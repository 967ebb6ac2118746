"""Makes packages and modules available under their old names, for programs that still use them.

The wheel installs this file as `ritornello_old_names`, and a `.pth` file imports it whenever Python
starts. So this file imports as little as possible. The finder in this file comes after all other
finders, so that your own modules with these names win.
"""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import CodeType, ModuleType

NEW_NAMES = {
    "api": "ritornello_api",
    "cluster": "ritornello_cluster",
    "state": "ritornello_state",
}


# Modules that have moved within `ritornello_api`: the old package, the new one, and their names.
MOVED = (
    ("", "http.", "openapi"),
    ("", "node.", "gateway"),
    ("", "process.", "descriptors release signals statuses"),
    ("", "runs.", "questions"),
    ("", "sessions.", "listing"),
    ("", "telemetry.", "audit health logs metrics tracing"),
    ("", "schemas.", "identifiers problems requests tracecontext"),
    ("commands.", "dev.", "chaos"),
    ("http.", "routes.cluster.", "activity health members metrics snapshots"),
    ("http.", "routes.functions.", "workers"),
    ("http.", "routes.runs.", "questions"),
    ("http.", "routes.sessions.", "consumers events listing operate output themes"),
    ("http.", "routes.site.", "access console document"),
    ("runs.", "routes.runs.", "actions counts erasing history lists requests"),
    ("security.", "login.", "provider"),
    ("security.", "telemetry.", "audit"),
    ("words.", "node.", "views"),
)
# Modules that have also changed their own names.
RENAMED = {
    "answers": "schemas.responses",
    "budget": "operators.error_budget",
    "commands.dev": "dev.command",
    "consumers": "operators.consumer_operator",
    "histories": "runs.history_search",
    "history": "sessions.recent_events",
    "holding": "operators",  # Python imports it before `holding.history`
    "holding.history": "sessions.recent_events",
    "holding.stays": "node.affinity",
    "http.cluster": "routes.cluster.status",
    "http.functions": "routes.functions.declared",
    "http.routes": "routes.table",
    "http.sessions": "routes.sessions.operations",
    "names": "sessions.theme_names",
    "runs.answers": "routes.runs.responses",
    "runs.calling": "routes.runs.start_and_send",
    "runs.changing": "routes.runs.cancel_and_repair",
    "runs.finding": "routes.runs.lookup",
    "runs.reading": "routes.runs.show",
    "runs.remembered": "routes.runs.deleting",
    "runs.routes": "routes.runs.table",
    "runs.shortening": "routes.runs.retention",
    "security.command": "commands.new_token",
    "security.login": "login.oidc",
    "security.repairs": "telemetry.audited_changes",
    "telemetry.audited_repairs": "telemetry.audited_changes",
    "waiting": "operators.long_poll",
    "websocket.meters": "telemetry.counters",
    "words": "schemas",  # Python imports it before `words.views`
}
# Modules of the old packages that have moved since. Only these full names find them.
MOVED_LATER = {
    "api.commands.rebirth": "ritornello_api.commands.new_cluster",
    "api.http.answering": "ritornello_api.http.responses",
    "api.http.paths": "ritornello_api.http.router",
    "api.websocket.outbox": "ritornello_api.websocket.send_queue",
    "cluster.copies": "ritornello_cluster.backups",
    "cluster.meters": "ritornello_cluster.metrics",
    "cluster.queues": "ritornello_cluster.double_queue",
    "state.execution": "ritornello_state.apply.session_operations",
    "state.expiries": "ritornello_state.indexes.expiries",
    "state.layout": "ritornello_state.checkpoints.layout",
    "state.leases": "ritornello_state.indexes.leases",
    "state.ledger": "ritornello_state.checkpoints.change_tracker",
    "state.loading": "ritornello_state.loading.loader",
    "state.machine": "ritornello_state.state_machine",
    "state.ordered": "ritornello_state.containers.ordered_ints",
    "state.roll": "ritornello_state.containers.id_index",
    "state.upkeep": "ritornello_state.apply.admin_operations",
}
_MOVED = {
    f"ritornello_api.{old}{name}": f"ritornello_api.{new}{name}"
    for old, new, names in MOVED
    for name in names.split()
} | {f"ritornello_api.{old}": f"ritornello_api.{new}" for old, new in RENAMED.items()}


def _new_name(name: str) -> str:
    if name in MOVED_LATER:
        return MOVED_LATER[name]
    top, dot, rest = name.partition(".")
    new_name = NEW_NAMES.get(top, top) + dot + rest
    return _MOVED.get(new_name, new_name)


def _is_yours(parent: "ModuleType", name: str) -> bool:
    """Whether the import of `name` means a package of the program, and not our old one."""
    if vars(parent).get("__file__"):
        return True
    from pathlib import Path  # noqa: PLC0415 - see above

    # Any directory is a package for Python: also one with data, or one of our own repository.
    ours = _new_name(parent.__name__)
    folders = [path for path in map(Path, parent.__path__) if not (path / ours).is_dir()]
    if parent.__name__ == "api" and name != "api.main":  # programs embed only the other two
        return bool(folders)
    return any(any(folder.glob("*.py")) or any(folder.glob("*/*.py")) for folder in folders)


class OldNames:
    """Finds `ritornello_cluster.node` for `cluster.node`."""

    @staticmethod
    def find_spec(name: str, _path: object = None, _target: object = None) -> "ModuleSpec | None":
        if name.partition(".")[0] not in NEW_NAMES and name not in _MOVED:
            return None
        from importlib import util  # noqa: PLC0415 - see above
        from importlib.machinery import ModuleSpec  # noqa: PLC0415

        parent_name, _, child = name.rpartition(".")
        parent = sys.modules.get(parent_name)
        if parent is not None and name not in _MOVED and _is_yours(parent, name):
            return None  # the parent is your own package, which has no such module

        try:
            spec = util.find_spec(_new_name(name))
        except ModuleNotFoundError:
            return None
        if spec is not None:
            return ModuleSpec(
                name,
                _Loader,  # type: ignore[arg-type]  # a class with static methods
                origin=spec.origin,  # becomes `sys.argv[0]` of `python -m api.main`
                is_package=spec.submodule_search_locations is not None,
            )

        if parent is not None:
            # A directory `state` without `__init__.py` hides the old package. Then
            # `from state import StateMachine` looks for a module of this name. Add the class to the
            # parent, where the import statement looks next.
            new_parent = sys.modules[_new_name(parent_name)]
            if hasattr(new_parent, child):
                setattr(parent, child, getattr(new_parent, child))
        return None


class _Loader:
    @staticmethod
    def create_module(_spec: object) -> None:
        return None

    @staticmethod
    def exec_module(module: "ModuleType") -> None:
        import warnings  # noqa: PLC0415 - see above
        from importlib import import_module  # noqa: PLC0415 - see above

        name = module.__name__
        new = import_module(_new_name(name))
        warnings.warn(f"{name} is now {new.__name__}", DeprecationWarning, stacklevel=2)
        if hasattr(new, "__path__"):
            # Keep the old package object. If the old name referred to the new package, imports
            # through its path would load each module a second time.
            vars(module).update(__getattr__=new.__getattribute__, __dir__=new.__dir__)
        else:
            sys.modules[name] = new

    @staticmethod
    def get_code(name: str) -> "CodeType | None":
        """Return the code of the new module, which `python -m api.main` needs."""
        from importlib import util  # noqa: PLC0415 - see above

        spec = util.find_spec(_new_name(name))
        code: CodeType | None = spec.loader.get_code(spec.name)  # type: ignore[union-attr]
        return code


sys.meta_path.append(OldNames)
