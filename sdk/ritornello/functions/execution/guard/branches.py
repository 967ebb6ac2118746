"""Reads in a function's source which of its branches do not work as they look."""

import ast
import sys
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

from ritornello.functions.execution.guard.origins import Origin, source_of

_LOGS = {"debug", "info", "warn", "warning", "error", "exception", "critical", "log"}
_LOOPS = (ast.For, ast.AsyncFor, ast.While)
_NESTED = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)

Parents = tuple[ast.AST, ...]  # from the innermost node


class Condition(NamedTuple):
    """An `if`, `while` or `match` that depends on a clock, on chance or on a new id."""

    line: int
    origin: Origin
    following: range  # the lines that the function can reach after it


@lru_cache(256)
def branches_in(code: CodeType) -> list[Condition]:
    source = source_of(code)
    if source is None:
        return []

    conditions = []
    for node, parents in _nodes_in(source.tree, ()):
        if isinstance(node, ast.If | ast.While | ast.Match) and not _only_logs(node):
            test = node.subject if isinstance(node, ast.Match) else node.test
            if origin := source.changing_in(test):
                conditions.append(Condition(node.lineno, origin, _lines_after(node, parents)))
    return conditions


def _nodes_in(parent: ast.AST, above: Parents) -> Iterator[tuple[ast.AST, Parents]]:
    """The function's own statements and handlers, each with the nodes around it."""
    parents = (parent, *above)
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, (ast.expr, *_NESTED)):
            yield node, parents
            yield from _nodes_in(node, parents)


def _lines_after(statement: ast.stmt, parents: Parents) -> range:
    """A loop leads back to earlier lines. A block that ends in `return` leads to no later ones."""
    first = statement.lineno
    for parent in parents:
        if isinstance(parent, _LOOPS):
            first = parent.lineno
        elif isinstance(parent, ast.If):
            last = parent.body[-1]
            if isinstance(last, ast.Return) and statement.lineno < last.lineno:
                return range(first, (last.end_lineno or last.lineno) + 1)
    return range(first, sys.maxsize)


def _only_logs(statement: ast.stmt) -> bool:
    match statement:
        case ast.If(body=body, orelse=orelse):
            return all(map(_only_logs, [*body, *orelse]))
        case ast.Expr(value=ast.Call(func=ast.Attribute(attr=method))):
            return method in _LOGS
        case ast.Expr(value=ast.Call(func=ast.Name(id="print"))) | ast.Pass():
            return True
        case _:
            return False
