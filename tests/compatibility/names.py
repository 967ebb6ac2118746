"""What a test uses, found by following names through the source of the tests.

A test *reaches* its own code, and each helper, constant and fixture that it names there, also in
other files. It also reaches `pytestmark`, automatic fixtures, and statements that define nothing.

A test is *public* unless something that it reaches
- imports or names a part of the product that is not in its release's `tests/sdk/interface.txt`,
  also as the text in a `setattr` or `delattr`, or
- uses an attribute that begins with one underscore, except on `self`.

The search stops at the modules of `RIGS`, and the names of `_ALLOWED` count as public.
"""

import ast
import re
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path

# These only start today's server or command, or talk to it. They need private names, so earlier
# tests get today's files.
RIGS = (
    "tests.api.http.contract",
    "tests.api.processes",
    "tests.api.security.files",
    "tests.api.servers",
    "tests.api.websocket.clients",
    "tests.sdk.cli.commands",
    "tests.waiting",
)
# Tests need these to set up a server, for example for the examples of the manual.
_ALLOWED = (
    "ritornello.__version__",
    "ritornello.testing.ports.free_ports",
    "ritornello_api.security.tokens.new_token",
)
# The scripts in these folders read the product's source, so they count as private parts of it.
_PRODUCT = re.compile(r"(ritornello(_(api|cluster|command|pytest|state))?|compiled|docs)(\.|$)")
# These marks only say when a test runs.
_WHEN = frozenset(f"pytest.mark.{one}" for one in ("dear", "first", "live", "quick", "slow"))
_EVERY_TEST = "*"  # the name of what all tests of a file reach


@dataclass(eq=False)
class Part:
    """A statement at the top level of a file, or one name of an import there."""

    module: str
    statement: ast.stmt
    alias: ast.alias | None = None
    names: set[str] = field(default_factory=set)  # of the same file, and fixtures
    imports: dict[str, str] = field(default_factory=dict)  # full names, by their local ones
    dotted: set[str] = field(default_factory=set)  # such as `asyncio.sleep`
    patched: set[str] = field(default_factory=set)
    has_underscore: bool = False

    def __post_init__(self) -> None:
        if self.alias is not None:
            self._note_import(self.statement, self.alias)
            return
        for node in ast.walk(self.statement):
            match node:
                case ast.Name(id=name) | ast.arg(arg=name):
                    self.names.add(name)
                case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
                    for alias in aliases:
                        self._note_import(node, alias)
                case ast.Attribute(value=value, attr=name):
                    is_own = isinstance(value, ast.Name) and value.id == "self"
                    self.has_underscore |= bool(re.match("_[^_]", name)) and not is_own
                    self.dotted.add(_dotted(node))
                case ast.Call(
                    ast.Attribute(attr="setattr" | "delattr"), [ast.Constant(str(name)), *_]
                ):
                    self.patched.add(name)
                case ast.Call(ast.Attribute(attr="usefixtures"), fixtures):
                    self.names.update(ast.literal_eval(one) for one in fixtures)

    def _note_import(self, node: ast.AST, alias: ast.alias) -> None:
        package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        self.imports[alias.asname or alias.name] = package + alias.name

    @property
    def defined(self) -> list[str]:
        match self.statement:
            case _ if self.alias is not None:
                return list(self.imports)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef() as one:
                is_automatic = any("autouse" in ast.dump(each) for each in one.decorator_list)
                return [one.name, _EVERY_TEST] if is_automatic else [one.name]
        names = [
            one.id
            for one in ast.walk(self.statement)
            if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)
        ]
        return [_EVERY_TEST] if names in ([], ["pytestmark"]) else names

    @cached_property
    def code(self) -> str:
        """The code, without comments, layout, and marks that only say when it runs."""
        match copy(self.statement):
            case ast.Import() | ast.ImportFrom():
                return ""
            case ast.Assign(value=value) if _dotted(value) in _WHEN:
                return ""
            case ast.FunctionDef() | ast.AsyncFunctionDef() as one:
                one.body = one.body[ast.get_docstring(one) is not None :]
                one.decorator_list = [
                    each for each in one.decorator_list if _dotted(each) not in _WHEN
                ]
                return ast.dump(one)
        return ast.dump(self.statement)


class Tests:
    """The source of the tests of one commit."""

    __test__ = False

    def __init__(self, root: Path) -> None:
        self._root = root
        lines = (root / "tests/sdk/interface.txt").read_text().splitlines()
        names = {line for line in lines if line.startswith("ritornello")}
        self._modules = {name.rpartition(".")[0] for name in names}
        self._names = names
        self._parts = cache(self._read)
        self._used_by = cache(self._find_used)

    def of_file(self, file: str) -> list[str]:
        """The names of the tests in a file."""
        return [name for name in self._parts(_module(file)) if name.startswith(("test", "Test"))]

    def is_public(self, file: str, name: str) -> bool:
        return not any(map(self._is_private, self._reached_by_test(file, name)))

    def code(self, file: str, name: str) -> frozenset[str]:
        """All code that a test reaches. Two tests with the same code do the same."""
        return frozenset(one.code for one in self._reached_by_test(file, name)) - {""}

    def reads_files(self, file: str, name: str) -> bool:
        """Whether a test also depends on files of its commit, such as the pages of the manual."""
        return any("__file__" in one.names for one in self._reached_by_test(file, name))

    def remove_private(self, file: str) -> None:
        """Blank out what is private in a file, so that the rest can be imported. Lines stay."""
        path = self._root / file
        parts = {one for found in self._parts(_module(file)).values() for one in found}
        private = {one for one in parts if any(map(self._is_private, self._reached([one])))}
        lines = path.read_text().split("\n")
        aliases = {one.alias for one in private}
        for statement in {one.statement for one in private}:
            first = min(
                one.lineno for one in [statement, *getattr(statement, "decorator_list", ())]
            )
            lines[first - 1 : statement.end_lineno] = [""] * (statement.end_lineno - first + 1)
            if isinstance(statement, ast.Import | ast.ImportFrom):
                statement.names = [one for one in statement.names if one not in aliases]
                lines[first - 1] = ast.unparse(statement) if statement.names else ""
        path.write_text("\n".join(lines))

    def _read(self, module: str) -> dict[str, list[Part]]:
        """The parts of a module, by the names that they define."""
        path = self._root / f"{module.replace('.', '/')}.py"
        found: dict[str, list[Part]] = {}
        if module in RIGS or not module.startswith("tests.") or not path.is_file():
            return found
        tree = ast.parse(path.read_text())
        for statement in tree.body[ast.get_docstring(tree) is not None :]:
            is_import = isinstance(statement, ast.Import | ast.ImportFrom)
            for alias in statement.names if is_import else [None]:
                part = Part(module, statement, alias)
                for name in part.defined:
                    found.setdefault(name, []).append(part)
        return found

    def _reached_by_test(self, file: str, name: str) -> set[Part]:
        module = _module(file)
        return self._reached([*self._named(module, name), *self._named(module, _EVERY_TEST)])

    def _reached(self, parts: list[Part]) -> set[Part]:
        found = set(parts)
        while parts:
            new = self._used_by(parts.pop()) - found
            found |= new
            parts += new
        return found

    def _named(self, module: str, name: str) -> Iterator[Part]:
        """What a name can mean in a module: a part of it, or of a `conftest.py` above it."""
        yield from self._parts(module).get(name, ())
        while module := module.rpartition(".")[0]:
            if module != "tests":  # it only configures pytest
                fixtures = self._parts(f"{module}.conftest").get(name, ())
                yield from (one for one in fixtures if one.alias is None)

    def _find_used(self, part: Part) -> set[Part]:
        found = {one for name in part.names | part.dotted for one in self._named(part.module, name)}
        for full in part.imports.values():
            module, _, name = full.rpartition(".")
            found.update(self._parts(module).get(name, ()))
            found.update(one for parts in self._parts(full).values() for one in parts)
        return found

    def _is_private(self, part: Part) -> bool:
        used = {*part.imports.values(), *part.patched}
        used.update(one for one in part.dotted if one.startswith("ritornello."))
        return part.has_underscore or not all(map(self._is_public_name, used))

    def _is_public_name(self, full: str) -> bool:
        if not _PRODUCT.match(full) or full in self._modules or full in _ALLOWED:
            return True
        words = full.split(".")
        return any(".".join(words[:length]) in self._names for length in (2, 3))


def _module(file: str) -> str:
    return file.removesuffix(".py").replace("/", ".")


def _dotted(node: ast.expr) -> str:
    match node:
        case ast.Attribute(value=value, attr=name):
            return f"{_dotted(value)}.{name}"
        case ast.Name(id=name):
            return name
    return ""
