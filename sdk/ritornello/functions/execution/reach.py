"""Tells whether a function can have a step, sleep or wait, without calling it.

Each of these needs an object of Ritornello, such as the app. So this searches everything that the
function's code refers to. In doubt, the function can have one.
"""

import dis
import re
import sys
from collections import deque
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType

from ritornello.functions.execution.frames import held_by
from ritornello.functions.values.lambdas import codes_in

_OBJECTS_MAX = 20_000
# With these, code finds objects that it does not name.
_LOOKUPS = {"__import__", "import_module", "import_string", "modules", "globals", "eval", "exec"}
_SHARED = {"logging", "asyncio", "threading"}  # their objects lead to the whole process
_ANYTHING = object()


def may_have_operations(function: object, package: str) -> bool:
    """`package` is that of the function, which counts as the program even if it is installed."""
    try:
        return _reaches_ours(function, package)
    except Exception:  # noqa: BLE001 - the program's objects may raise anything
        return True


def _reaches_ours(function: object, package: str) -> bool:
    pending = deque([function])
    seen: dict[int, object] = {}
    libraries = set()
    while pending:
        value = pending.popleft()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        module = _module_of(value)
        if value is _ANYTHING or _is_ours(value) or len(seen) > _OBJECTS_MAX:
            return True

        if _is_of_program(module, package):
            pending += _used_by(value) if type(value) is FunctionType else held_by(value)
            continue

        # A library can only call what it was given, unless it uses Ritornello itself.
        library = module.partition(".")[0]
        libraries.add(library)
        if type(value) is FunctionType:
            pending += value.__closure__ or ()
        elif not issubclass(type(value), type | ModuleType) and library not in _SHARED:
            pending += held_by(value)
    return _is_used_by(libraries - sys.stdlib_module_names)


def _used_by(function: FunctionType) -> Iterator[object]:
    codes = [*codes_in(function.__code__)]
    names = {name for code in codes for name in code.co_names}
    if not names.isdisjoint(_LOOKUPS) or any(map(_has_import, codes)):
        yield _ANYTHING

    annotations = function.__annotations__  # an argument's class may have methods with steps
    names.update(re.findall(r"\w+", repr([*annotations.values()])))
    yield from (function.__globals__[name] for name in names if name in function.__globals__)
    yield from (function.__closure__, function.__defaults__, function.__kwdefaults__, annotations)


def _has_import(code: CodeType) -> bool:
    return any(instruction.opname == "IMPORT_NAME" for instruction in dis.get_instructions(code))


def _module_of(value: object) -> str:
    kind = type(value)  # `isinstance` would evaluate a lazy object
    if kind is FunctionType:  # `functools.wraps` overwrites `__module__`
        return str(value.__globals__.get("__name__"))  # type: ignore[attr-defined]
    if issubclass(kind, ModuleType):
        return str(object.__getattribute__(value, "__dict__").get("__name__"))
    return str((value if issubclass(kind, type) else kind).__module__)


def _is_ours(value: object) -> bool:
    return _module_of(value).partition(".")[0] == "ritornello"


def _is_of_program(module: str, package: str) -> bool:
    own_package = module.partition(".")[0]
    if own_package in sys.stdlib_module_names:
        return False
    return own_package == package or "-packages" not in repr(sys.modules.get(own_package))


def _is_used_by(libraries: set[str]) -> bool:
    """Whether a module of these packages has imported something of Ritornello."""
    modules = sys.modules.copy()
    return any(
        _is_ours(member)
        for name, module in modules.items()
        if name.partition(".")[0] in libraries
        for member in [*getattr(module, "__dict__", {}).values()]
    )
