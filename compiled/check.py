"""Refuses modules in `modules.txt` that mypyc compiles without complaint, but wrongly.

`make lint` runs it. It knows only mistakes that are visible in the source, so the check of a
release runs the server's tests with the compiled modules.
"""

import ast
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]
MODULES = Path(__file__).with_name("modules.txt")
FOLDERS = ("api", "cluster", "state", "tests", "benchmarks", "examples")

_ADVICE = "change the code, or remove the module from compiled/modules.txt"
# mypyc makes a loop of the first four. The others keep or compare all items anyway.
_CONSUMERS = {"any", "all", "next", "sum", "min", "max", "sorted", "tuple", "frozenset", "deque"}

Problem = tuple[int, str]  # line number and description


def problems_in(module: ast.Module) -> Iterator[Problem]:
    """What mypyc would compile wrongly in a module."""
    for node in ast.walk(module):
        yield from _lazy_generators(node)
        if isinstance(node, ast.AsyncFunctionDef):
            yield node.lineno, "compiled coroutines raise exceptions of other coroutines"
        elif isinstance(node, ast.ClassDef):
            yield from _problems_in_class(node)
        elif isinstance(node, ast.FunctionDef):
            yield from _narrowed(node)
            yield from _cycles(node)


def _lazy_generators(parent: ast.AST) -> Iterator[Problem]:
    """Generator expressions that are not used up where they stand."""
    match parent:
        case ast.Starred() | ast.Assign(targets=[ast.Tuple()]):
            return
        case ast.Call(func=ast.Name(id=name)) if name in _CONSUMERS:
            return
        case _:
            problem = "a compiled generator expression is a list, so use `map`, `yield` or a list"
            for node in ast.iter_child_nodes(parent):
                if isinstance(node, ast.GeneratorExp):
                    yield node.lineno, problem


def _problems_in_class(node: ast.ClassDef) -> Iterator[Problem]:
    decorators = [one.func if isinstance(one, ast.Call) else one for one in node.decorator_list]
    if "Struct" in map(_name, node.bases):
        yield node.lineno, f"msgspec finds no fields in {node.name} if it is compiled"
    if node.bases and "dataclass" in map(_name, decorators):
        yield node.lineno, f"the compiled dataclass {node.name} can lose defaults that it inherits"


def _narrowed(function: ast.FunctionDef) -> Iterator[Problem]:
    """Attributes that are set to None or (), and read after a call that may have changed them.

    mypyc expects that they are still None or ().
    """
    emptied: dict[str, int] = {}  # attribute -> line
    called = 0
    nodes = [one for one in ast.walk(function) if isinstance(one, ast.stmt | ast.expr)]
    for node in sorted(nodes, key=lambda one: (one.end_lineno or 0, one.end_col_offset or 0)):
        if isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            for target in targets:
                if isinstance(target, ast.Attribute):
                    if node.value is not None and ast.unparse(node.value) in {"None", "()"}:
                        emptied[ast.unparse(target)] = node.lineno
                    else:
                        emptied.pop(ast.unparse(target), None)
        elif isinstance(node, ast.Call):
            called = node.lineno
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
            line = emptied.get(name := ast.unparse(node))
            if line is not None and called > line:
                yield node.lineno, f"compiled code expects that {name} is as line {line} has set it"


def _cycles(function: ast.FunctionDef) -> Iterator[Problem]:
    """Nested functions that other nested functions use. Compiled, they are in a reference cycle.

    The garbage collector never frees a cycle that a node has frozen.
    """
    inner = [one for one in ast.walk(function) if isinstance(one, ast.FunctionDef | ast.Lambda)][1:]
    names = {one.name for one in inner if isinstance(one, ast.FunctionDef)}
    for nested in inner:
        for node in ast.walk(nested):
            if isinstance(node, ast.Name) and node.id in names:
                yield node.lineno, f"a nested function that uses {node.id} is in a reference cycle"


def inherited(compiled: set[str], module: ast.Module) -> Iterator[Problem]:
    """Classes of an interpreted module that inherit from one of the `compiled` classes."""
    nodes = list(ast.walk(module))
    ours = {
        (alias.asname or alias.name).partition(".")[0]: alias.name
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
        if (getattr(node, "module", None) or alias.name).startswith("ritornello_")
    }
    for node in [one for one in nodes if isinstance(one, ast.ClassDef)]:
        for base in node.bases:
            imported = ours.get(ast.unparse(base).partition(".")[0], "")
            name = imported if isinstance(base, ast.Name) else _name(base)
            if imported and name in compiled:
                yield node.lineno, f"an interpreted class cannot inherit from {name}"


def _name(node: ast.expr) -> str:
    """The last part of a dotted name."""
    return ast.unparse(node).rpartition(".")[2]


def check(names: Iterable[str], root: Path = ROOT) -> Iterator[str]:
    """The problems of the named modules, as lines for the terminal."""
    paths = {path for name in names for path in root.glob(f"*/{name.replace('.', '/')}.py")}
    compiled: set[str] = set()
    for path in sorted(paths):
        module = ast.parse(path.read_text(encoding="utf-8"))
        compiled |= {node.name for node in ast.walk(module) if isinstance(node, ast.ClassDef)}
        for line, problem in problems_in(module):
            yield f"{path.relative_to(root)}:{line}: {problem}: {_ADVICE}"
    for path in sorted(one for folder in FOLDERS for one in (root / folder).rglob("*.py")):
        if path not in paths:
            for line, problem in inherited(compiled, ast.parse(path.read_text(encoding="utf-8"))):
                yield f"{path.relative_to(root)}:{line}: {problem}: {_ADVICE}"


if __name__ == "__main__":
    sys.exit("\n".join(check(MODULES.read_text().split())) or None)
