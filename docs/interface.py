"""Read the public interface of the Python client from its source: names, signatures, docstrings.

Public are the exports of the public modules, and the members that their classes have or inherit
from other classes of the client. Names that begin with `_` are left out, and so are overrides of
another library's members. The client's source is parsed, not imported. So annotations and defaults
look as in the source with any version of Python, and the comments beside fields are included.
"""

import ast
import importlib
import inspect
import io
import textwrap
import tokenize
from collections.abc import Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

SDK = Path(__file__).parent.parent / "sdk"
MODULES = (
    "ritornello",
    "ritornello.sync",
    "ritornello.errors",
    "ritornello.django",
    "ritornello.logs",
    "ritornello.otel",
    "ritornello.sentry",
    "ritornello.pydantic_ai",
    "ritornello.sqlalchemy",
    "ritornello.testing",
)

_WIDTH = 88
# Users get objects of these classes from the client, and never call their constructors.
_MADE_BY_THE_CLIENT = {
    "Clock",
    "CurrentRun",
    "Fault",
    "Faults",
    "Function",
    "FunctionWorker",
    "HeldSession",
    "Job",
    "Opening",
    "Run",
    "RunningApp",
    "RunningSyncApp",
    "Session",
    "Starter",
    "Step",
    "Txn",
    "TypedBatchHandler",
    "TypedHandler",
}
# Methods that callers write as a keyword.
_SPECIAL = {
    "__aenter__": "async with",
    "__enter__": "with",
    "__await__": "await",
    "__aiter__": "async for",
    "__iter__": "for",
}

Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, slots=True)
class Member:
    """A method, property or field of a class."""

    name: str
    shown: tuple[str, ...]  # its declaration, or one for each overload
    doc: str


@dataclass(frozen=True, slots=True)
class Thing:
    """A class, function or value that a module exports."""

    name: str
    shown: tuple[str, ...]
    doc: str
    members: tuple[Member, ...] = ()


@dataclass(frozen=True, slots=True)
class Source:
    """A parsed module."""

    name: str
    tree: ast.Module
    comments: dict[int, str]  # by line
    imports: dict[str, str]  # the module of each imported name
    defined: dict[str, ast.stmt]


@cache
def source(module: str) -> Source:
    """Parse a module of the client."""
    path = SDK.joinpath(*module.split("."))
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    text = file.read_text(encoding="utf-8")
    tree = ast.parse(text)
    comments = {
        token.start[0]: token.string.removeprefix("#").strip()
        for token in tokenize.generate_tokens(io.StringIO(text).readline)
        if token.type == tokenize.COMMENT and not token.string.startswith("# noqa")
    }
    imports: dict[str, str] = {}
    defined: dict[str, ast.stmt] = {}
    for one in tree.body:
        match one:
            case ast.Try(body=[*attempted]):  # the imports of an optional library
                for statement in attempted:
                    if isinstance(statement, ast.ImportFrom):
                        names = statement.names
                        imports |= {alias.name: str(statement.module) for alias in names}
            case ast.ImportFrom(module=str(where), names=names):
                imports |= {alias.asname or alias.name: where for alias in names}
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name):
                defined[name] = one
            case ast.AsyncFunctionDef(name=name) | ast.AnnAssign(target=ast.Name(id=name)):
                defined[name] = one
            case ast.Assign(targets=[ast.Name(id=name)]):
                defined[name] = one
            case _:
                pass
    return Source(module, tree, comments, imports, defined)


def module_doc(module: str) -> str:
    """The docstring of a module."""
    return ast.get_docstring(source(module).tree) or ""


def exported(module: str) -> list[str]:
    """The names that a module exports: `__all__`, or its public classes and functions, in order."""
    found = source(module)
    listed = found.defined.get("__all__")
    if isinstance(listed, ast.Assign):
        return [str(one) for one in ast.literal_eval(listed.value)]
    kinds = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
    return [
        name
        for name, one in found.defined.items()
        if isinstance(one, kinds) and not name.startswith("_")
    ]


def things(module: str) -> Iterator[Thing]:
    """The exports of a module, in order."""
    for name in exported(module):
        yield thing(module, name)


def thing(module: str, name: str) -> Thing:
    """A class, function or value that a module defines or imports. Raises LookupError."""
    where, statement = _definition(module, name)
    match statement:
        case ast.ClassDef():
            return _class(where, statement)
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            return Thing(name, (_declared(where, statement),), _doc(statement))
        case ast.Assign() | ast.AnnAssign():
            return Thing(name, (_text(statement),), where.comments.get(statement.lineno, ""))
        case _:
            raise LookupError(f"{module}.{name} is neither a class, a function nor a value")


def _definition(module: str, name: str) -> tuple[Source, ast.stmt]:
    found = source(module)
    while name not in found.defined:
        if name not in found.imports:
            raise LookupError(f"{found.name} has no {name}")
        found = source(found.imports[name])
    return found, found.defined[name]


# Classes


def _class(where: Source, found: ast.ClassDef) -> Thing:
    members: dict[str, Member] = {}
    for place, one, filled in _lineage(where, found):
        # The class comes first, so its own members win over inherited ones.
        for member in _members(place, _Filled(filled).visit(deepcopy(one))):
            own = members.setdefault(member.name, member)
            if not own.doc and own.shown[0].startswith("def "):  # as `help` does
                # An override in a subclass of `Hooks` only does what that class describes.
                is_hook = one.name == "Hooks"
                members[own.name] = member if is_hook else replace(own, doc=member.doc)
    init = members.pop("__init__", Member("__init__", (), ""))
    doc = _doc(found)
    shown = [_headline(found)]
    if found.name not in _MADE_BY_THE_CLIENT:
        shown += init.shown
        doc = f"{doc}\n\n{init.doc}".strip()

    foreign = _foreign_members(where, found)
    visible = [one for one in members.values() if _is_public(one.name) and one.name not in foreign]
    return Thing(found.name, tuple(shown), doc, tuple(visible))


def _foreign_members(where: Source, found: ast.ClassDef) -> set[str]:
    """The names that a class inherits from the classes of other libraries."""
    names: set[str] = set()
    for base in found.bases:
        module, _, name = _subscripted(base)[0].rpartition(".")
        module = module or where.imports.get(name, "")
        if module and not module.startswith("ritornello"):
            imported = getattr(importlib.import_module(module), name)
            for ancestor in getattr(imported, "__mro__", ()):  # `TypedDict` is a function
                names |= {*vars(ancestor), *inspect.get_annotations(ancestor)}
    return {name for name in names if not name.startswith("_")}


def _lineage(
    where: Source, found: ast.ClassDef, filled: dict[str, ast.expr] | None = None
) -> Iterator[tuple[Source, ast.ClassDef, dict[str, ast.expr]]]:
    """A class and its base classes in the client, each with the values of its type variables."""
    yield where, found, filled or {}
    for base in found.bases:
        name, given = _subscripted(base)
        if name in where.defined or where.imports.get(name, "").startswith("ritornello"):
            place, one = _definition(where.name, name)
            if isinstance(one, ast.ClassDef):
                yield from _lineage(place, one, dict(zip(_variables(one), given, strict=False)))


def _variables(found: ast.ClassDef) -> list[str]:
    """The type variables of a generic class, in order."""
    bases = dict(_subscripted(base) for base in found.bases)
    return [ast.unparse(one) for one in bases.get("Generic", [])]


def _subscripted(found: ast.expr) -> tuple[str, list[ast.expr]]:
    """Split `Base[A, B]` into its name and arguments."""
    match found:
        case ast.Subscript(value=value, slice=ast.Tuple(elts=given)):
            return ast.unparse(value), given
        case ast.Subscript(value=value, slice=given):
            return ast.unparse(value), [given]
        case _:
            return ast.unparse(found), []


class _Filled(ast.NodeTransformer):
    """Replaces names with expressions."""

    def __init__(self, names: dict[str, ast.expr]) -> None:
        self._names = names

    def visit_Name(self, node: ast.Name) -> ast.expr:
        return self._names.get(node.id, node)


def _headline(found: ast.ClassDef) -> str:
    # Bases called `…Base` only share code, and do not matter to users.
    bases = [one for one in found.bases if not _subscripted(one)[0].endswith("Base")]
    words = [_text(base) for base in bases]
    words += [f"{one.arg}={_text(one.value)}" for one in found.keywords]
    head = f"class {found.name}({', '.join(words)})" if words else f"class {found.name}"
    head = textwrap.fill(head, _WIDTH, subsequent_indent="    ", break_on_hyphens=False)
    return "\n".join([*(f"@{_text(one)}" for one in found.decorator_list), head])


def _members(where: Source, found: ast.ClassDef) -> Iterator[Member]:
    overloads: dict[str, list[str]] = {}
    for one in _statements(found):
        match one:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                decorators = {_text(decorator) for decorator in one.decorator_list}
                if "overload" in decorators:
                    overloads.setdefault(one.name, []).append(_declared(where, one))
                elif "property" in decorators:
                    yield Member(
                        one.name, (f"{one.name}: {_type(one.returns)}  # read",), _doc(one)
                    )
                elif one.name in _SPECIAL:
                    shown = f"{_SPECIAL[one.name]} -> {_type(one.returns)}"
                    yield Member(one.name, (shown,), _doc(one))
                else:
                    declared = overloads.get(one.name) or [_declared(where, one)]
                    yield Member(one.name, tuple(declared), _doc(one))
                if one.name == "__init__":
                    yield from _attributes(where, one)
            case ast.AnnAssign(target=ast.Name(id=name), value=value):
                default = "" if value is None else f" = {_value(where, value)}"
                shown = f"{name}: {_type(one.annotation)}{default}"
                yield Member(name, (shown,), where.comments.get(one.lineno, ""))
            case ast.Assign(targets=[ast.Name(id=name)], value=value):
                shown = f"{name} = {_value(where, value)}"
                yield Member(name, (shown,), where.comments.get(one.lineno, ""))
            case _:
                pass


def _statements(found: ast.ClassDef) -> Iterator[ast.stmt]:
    """The statements of a class. Methods wrapped from its asyncio twin appear as blocking ones."""
    for one in found.body:
        match one:
            case ast.Assign(
                targets=[ast.Name(name)], value=ast.Call(args=[ast.Attribute(attr=attribute)])
            ) if attribute == name:
                _, twin = _definition("ritornello", found.name)
                for method in twin.body if isinstance(twin, ast.ClassDef) else ():
                    if isinstance(method, Function) and method.name == name:
                        yield _blocking(method)
            case ast.If(test=ast.Name(id="TYPE_CHECKING")):
                yield from one.body
            case _:
                yield one


def _blocking(found: Function) -> ast.FunctionDef:
    """The blocking version of an asyncio method."""
    fields = dict(ast.iter_fields(found))
    if found.returns is not None:
        name, given = _subscripted(found.returns)
        if name == "Coroutine":
            fields["returns"] = given[-1]
        if name == "AsyncIterator":
            fields["returns"] = ast.Subscript(ast.Name("Iterator"), given[0])
    return ast.FunctionDef(**fields)


def _attributes(where: Source, init: Function) -> Iterator[Member]:
    """The public attributes that a constructor sets, with the types given there."""
    types = {one.arg: one.annotation for one in (*init.args.args, *init.args.kwonlyargs)}
    for one in init.body:
        match one:
            case ast.AnnAssign(target=ast.Attribute(attr=name), annotation=annotation):
                kind: ast.expr | None = annotation
            case ast.Assign(targets=[ast.Attribute(attr=name)], value=ast.Name(id=argument)):
                kind = types.get(argument)
            case ast.Assign(
                targets=[ast.Attribute(attr=name)], value=ast.Call(func=ast.Name(id=made))
            ):
                kind = ast.Name(id=made)
            case ast.Assign(
                targets=[ast.Attribute(attr=name)],
                value=ast.Constant(value=bool() | int() as first),
            ):
                kind = ast.Name(id=type(first).__name__)
            case _:
                continue
        is_own = ast.unparse(one).startswith("self.")
        if is_own and not name.startswith("_") and kind is not None:
            comment = where.comments.get(one.lineno, "")
            yield Member(name, (f"{name}: {_type(kind)}",), comment)


# Functions


def _declared(where: Source, found: Function) -> str:
    """A signature as in the source, without `self`."""
    arguments = _without_self(found.args)
    word = "async def" if isinstance(found, ast.AsyncFunctionDef) else "def"
    words = list(_words(where, arguments))
    return _wrapped(f"{word} {found.name}", words, f" -> {_type(found.returns)}")


def _without_self(found: ast.arguments) -> ast.arguments:
    first = [*found.posonlyargs, *found.args][:1]
    if not first or first[0].arg not in {"self", "cls"}:
        return found
    return ast.arguments(
        posonlyargs=found.posonlyargs[1:],
        args=found.args if found.posonlyargs else found.args[1:],
        vararg=found.vararg,
        kwonlyargs=found.kwonlyargs,
        kw_defaults=found.kw_defaults,
        kwarg=found.kwarg,
        defaults=found.defaults,
    )


def _words(where: Source, found: ast.arguments) -> Iterator[str]:
    """The arguments of a signature."""

    def word(one: ast.arg, default: ast.expr | None) -> str:
        declared = f"{one.arg}: {_type(one.annotation)}"
        return declared if default is None else f"{declared} = {_value(where, default)}"

    places = [*found.posonlyargs, *found.args]
    without = len(places) - len(found.defaults)
    for number, one in enumerate(places):
        yield word(one, found.defaults[number - without] if number >= without else None)
        if number + 1 == len(found.posonlyargs):
            yield "/"
    if found.vararg is not None:
        yield f"*{word(found.vararg, None)}"
    elif found.kwonlyargs:
        yield "*"
    for one, default in zip(found.kwonlyargs, found.kw_defaults, strict=True):
        yield word(one, default)
    if found.kwarg is not None and _type(found.kwarg.annotation) == "Unpack[FunctionOptions]":
        yield "*"
        yield from _function_options()
    elif found.kwarg is not None:
        yield f"**{word(found.kwarg, None)}"


def _function_options() -> Iterator[str]:
    """The options of `App.function`, with the defaults that `Definition` has for them."""
    _, options = _definition("ritornello.functions.options", "FunctionOptions")
    where, definition = _definition("ritornello.functions.definition", "Definition")
    init = next(one for one in ast.walk(definition) if isinstance(one, ast.arguments))
    types = {
        _text(one.target): one.annotation
        for one in ast.walk(options)
        if isinstance(one, ast.AnnAssign)
    }
    if types.keys() != {one.arg for one in init.kwonlyargs}:
        raise LookupError("FunctionOptions and Definition must have the same options")
    for one, default in zip(init.kwonlyargs, init.kw_defaults, strict=True):
        yield f"{one.arg}: {_type(types[one.arg])} = {default and _value(where, default)}"


def _wrapped(head: str, words: Iterable[str], tail: str = "") -> str:
    words = list(words)
    line = f"{head}({', '.join(words)}){tail}"
    if len(line) <= _WIDTH:
        return line
    return "\n".join([f"{head}(", *(f"    {one}," for one in words), f"){tail}"])


def _text(found: ast.AST) -> str:
    return ast.unparse(found).replace("'", '"')


def _type(found: ast.expr | None) -> str:
    """An annotation, without quotes, and without the module of `list` and others."""
    if found is None:
        return "Any"
    text = str(found.value) if isinstance(found, ast.Constant) else _text(found)
    return text.replace("builtins.", "")


def _value(where: Source, found: ast.expr) -> str:
    """A default. A named constant is shown as its value."""
    if isinstance(found, ast.Name):
        named = where.defined.get(found.id)
        if isinstance(named, ast.Assign):
            return _text(named.value)
    return _text(found)


def _doc(found: Function | ast.ClassDef) -> str:
    return ast.get_docstring(found) or ""


def _is_public(name: str) -> bool:
    return not name.startswith("_") or name in {"__call__", *_SPECIAL}


# As text


def listing() -> str:
    """The whole interface without docstrings, so that a test notices each change of it."""
    found: list[tuple[str, Thing]] = []
    for module in MODULES:
        exports = sorted(things(module), key=lambda one: one.name)
        found += [(module, one) for one in exports]
    lines: list[str] = []
    for module, one in found:
        lines += ["", f"{module}.{one.name}"]
        members = sorted(one.members, key=lambda member: member.name)
        for shown in (*one.shown, *(each for member in members for each in member.shown)):
            lines += [f"    {line}" for line in shown.split("\n")]
    return "\n".join(lines[1:]) + "\n"
