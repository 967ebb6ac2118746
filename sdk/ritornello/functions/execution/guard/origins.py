"""Reads in a function's source where its variables get their values.

A value is *fresh* if it comes from a new id, a clock, chance or the environment. Only the last
assignment above a line counts. If that is the wrong one, a replay still finds the variable.
"""

import ast
import builtins
import linecache
import re
import sys
from collections.abc import Iterable
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

from ritornello.functions.execution.guarded import UNREADABLE

OF_ENVIRONMENT = "Read it in a step"
# Patterns for the full names of fresh sources, each with the advice for its warning
_FRESH = {
    r"(.*\.)?uuid[1467]": "Use app.uuid()",
    r"(.*\.)?(datetime|date|timezone|arrow|pendulum)\.(now|utcnow|today)": "Use app.now()",
    r"time\.(time|monotonic|perf_counter)(_ns)?": "Use app.now()",
    r"random\.(?!seed)[a-z_]+": "Use app.random(), or let a step return the value",
    r"secrets\.(token_.*|choice|rand.*)|tempfile\.mk.*|os\.urandom": "Let a step return the value",
    r"os\.(environ|environ\.get|getenv|getpid)|socket\.gethostname": OF_ENVIRONMENT,
}
# These read the clock if they get only this number of arguments.
_NOW_BY_DEFAULT = {
    **dict.fromkeys(("time.gmtime", "time.localtime", "time.ctime", "time.asctime"), 0),
    **dict.fromkeys(("django.utils.timezone.localdate", "django.utils.timezone.localtime"), 0),
    "time.strftime": 1,
}
_ADDING = {"append", "extend", "insert", "add", "update"}
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_ASSIGNMENTS = (ast.Assign, ast.AnnAssign, ast.AugAssign, ast.NamedExpr)
_OPAQUE = (*_FUNCTIONS, *_ASSIGNMENTS, ast.Lambda, ast.ClassDef)  # their insides are not visited


class Origin(NamedTuple):
    line: int
    source: str = ""  # where a fresh value comes from, such as "uuid.uuid4"
    cure: str = ""


class _Source(NamedTuple):
    functions: dict[tuple[str, int], ast.AST]  # by name and first line
    imports: dict[str, str]  # the full name of each imported name
    origins_after: dict[ast.AST, dict[str, Origin]]  # the statements that were read already


class FunctionSource(NamedTuple):
    tree: ast.AST
    module: _Source

    def origins_above(self, line: int) -> dict[str, Origin]:
        reader = _Reader(self.module)
        reader.read_above(line, self.tree)
        return reader.origins

    def changing_in(self, condition: ast.expr) -> Origin | None:
        """The clock, chance or new id on which a condition depends."""
        # One fresh item does not make the other items of a dict or list fresh.
        indexed = {
            ast.unparse(node.value)
            for node in ast.walk(condition)
            if isinstance(node, ast.Subscript)
        }
        reader = _Reader(self.module)
        reader.origins = {
            name: Origin(origin.line) if name.startswith("_") or name in indexed else origin
            for name, origin in self.origins_above(condition.lineno).items()
        }
        fresh = reader.fresh_in(condition)
        # A switch in the environment seldom changes while a run is open.
        return None if fresh is None or fresh.cure == OF_ENVIRONMENT else fresh

    def full_name(self, node: ast.expr) -> str:
        return _Reader(self.module).full_name(node)


def source_of(code: CodeType) -> FunctionSource | None:
    module = _parsed("".join(linecache.getlines(code.co_filename)))
    tree = module.functions.get((code.co_name, code.co_firstlineno))
    return None if tree is None else FunctionSource(tree, module)


def origins_in(code: CodeType, line: int) -> dict[str, Origin]:
    """The origin of each variable that is assigned above this line. Empty without the source."""
    source = source_of(code)
    return {} if source is None else source.origins_above(line)


@lru_cache(8)
def _parsed(text: str) -> _Source:
    functions: dict[tuple[str, int], ast.AST] = {}
    imports: dict[str, str] = {}
    try:
        tree = ast.parse(text)
    except UNREADABLE:
        return _Source({}, {}, {})

    for node in ast.walk(tree):
        if isinstance(node, _FUNCTIONS):
            first = node.decorator_list[0] if node.decorator_list else node
            functions[node.name, first.lineno] = node
        elif isinstance(node, ast.Import | ast.ImportFrom):
            package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imports |= {alias.asname or alias.name: package + alias.name for alias in node.names}
    return _Source(functions, imports, {})


def _children_of(parent: ast.AST, line: int) -> Iterable[ast.AST]:
    """The nodes inside a node, without the body of an `if` that does not lead to the line."""
    if isinstance(parent, ast.If) and (parent.body[-1].end_lineno or 0) < line:
        is_in_else = line <= (parent.end_lineno or 0)
        if is_in_else or isinstance(parent.body[-1], ast.Return | ast.Raise):
            return parent.test, *parent.orelse
    return ast.iter_child_nodes(parent)


class _Reader:
    def __init__(self, source: _Source) -> None:
        self._imports = source.imports
        self._origins_after = source.origins_after
        self.origins: dict[str, Origin] = {}  # replaced, never changed: later readers share it

    def read_above(self, line: int, parent: ast.AST) -> None:
        """Read the nodes above a line that is inside `parent`."""
        for node in _children_of(parent, line):
            if not isinstance(node, ast.stmt) or node.lineno <= line <= (node.end_lineno or 0):
                if getattr(node, "end_lineno", line) < line:
                    self._read(node)
                if not isinstance(node, _OPAQUE):
                    self.read_above(line, node)
            elif node.lineno < line:
                # All later lines of this block get the same result, so a statement is read once.
                if node not in self._origins_after:
                    self._read_whole(node, line)
                    self._origins_after[node] = self.origins
                self.origins = self._origins_after[node]

    def _read_whole(self, node: ast.AST, line: int) -> None:
        self._read(node)
        if not isinstance(node, _OPAQUE):
            for child in _children_of(node, line):
                self._read_whole(child, line)

    def _read(self, node: ast.AST) -> None:
        match node:
            # A parameter, or a target of `for` or `with`
            case ast.arg(arg=name) | ast.Name(id=name, ctx=ast.Store()):
                self.origins = {**self.origins, name: Origin(node.lineno)}
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    self._assign(target, value)
            case ast.AnnAssign(value=ast.expr() as value) | ast.NamedExpr(value=value):
                self._assign(node.target, value)
            case ast.AugAssign(value=value) if self.fresh_in(value):
                self._assign(node.target, value)
            case ast.Expr(value=ast.Call(func=ast.Attribute(value=owner, attr=method), args=args)):
                if method in _ADDING and args and self.fresh_in(args[-1]):
                    self._assign(owner, args[-1])
            case _:
                pass

    def _assign(self, target: ast.expr, value: ast.expr) -> None:
        fresh = self.fresh_in(value)
        match target:
            case ast.Name(id=name):
                self.origins = {**self.origins, name: fresh or Origin(target.lineno)}
            case ast.Tuple(elts=parts) | ast.List(elts=parts):
                values = value.elts if isinstance(value, ast.Tuple) else [value] * len(parts)
                for part, its_value in zip(parts, values, strict=False):
                    self._assign(part, its_value)
            case ast.Attribute(value=owner) | ast.Subscript(value=owner) if fresh:
                self._assign(owner, value)
            case _:
                pass

    def fresh_in(self, node: ast.AST) -> Origin | None:
        """The first fresh value that an expression is made of."""
        match node:
            case ast.Await() | ast.Lambda():
                return None
            case ast.Name(id=name) if name in self.origins and self.origins[name].source:
                return self.origins[name]
            case ast.Call(func=used, args=args, keywords=[]) if self._is_now(used, len(args)):
                return Origin(node.lineno, self.full_name(used), "Use app.now()")
            case ast.Call(func=used) | ast.Subscript(value=used):
                name = self.full_name(used)
                for pattern, cure in _FRESH.items():
                    if re.fullmatch(pattern, name):
                        return Origin(node.lineno, name, cure)
                if isinstance(node, ast.Call) and _may_do_steps(name):
                    return self.fresh_in(used)
            case _:
                pass
        return next(filter(None, map(self.fresh_in, ast.iter_child_nodes(node))), None)

    def _is_now(self, function: ast.expr, arguments: int) -> bool:
        return _NOW_BY_DEFAULT.get(self.full_name(function)) == arguments

    def full_name(self, node: ast.expr) -> str:
        """The dotted name, such as "datetime.date.today". An unknown part is empty."""
        match node:
            case ast.Attribute(value=owner, attr=name):
                return f"{self.full_name(owner)}.{name}"
            case ast.Name(id=name) if name not in self.origins:
                return self._imports.get(name, name)
            case ast.Constant():
                return "str"
            case _:
                return ""


def _may_do_steps(function: str) -> bool:
    """Whether a call may have a recorded result. Python's own functions and classes have none."""
    parts = function.split(".")
    is_standard = parts[0] in sys.stdlib_module_names or parts[0] in vars(builtins)
    return not is_standard and not parts[-1][:1].isupper()
