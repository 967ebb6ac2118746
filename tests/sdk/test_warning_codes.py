"""Each logged warning has a public code, and each Python warning a public class."""

import ast
import logging
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from uuid import uuid4

import pytest

import ritornello
from ritornello.common.log import Log

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/reference/client-warnings.md"

LOG_METHOD = re.compile(r"(\w*log|Log\(.*\))\.(warning|error|exception|critical|log)")
HELPER = re.compile(r"_?warn\w*|complain")  # these pass their argument `code` to the log


@cache
def nodes() -> list[tuple[str, ast.AST]]:
    """The syntax nodes of the client's modules that may log or warn, with their files."""
    sources = {path: path.read_text() for path in (ROOT / "sdk/ritornello").rglob("*.py")}
    return [
        (str(path.relative_to(ROOT / "sdk/ritornello")), node)
        for path, source in sources.items()
        if re.search(r"log\.(warn|error|exc|crit|log)|Log\(|getLogger|code=|warnings\.", source)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call | ast.Attribute)
    ]


def calls() -> Iterator[tuple[str, ast.Call]]:
    return ((file, node) for file, node in nodes() if isinstance(node, ast.Call))


def code_of(call: ast.Call) -> ast.expr | None:
    name = getattr(call.func, "attr", None) or getattr(call.func, "id", "")
    for keyword in call.keywords:
        match keyword:
            case ast.keyword("extra", ast.Dict([ast.Constant("code")], [code])):
                return code
            case ast.keyword("code", code) if HELPER.fullmatch(name):
                return code
    return None


@pytest.mark.slow
def test_each_logged_warning_has_a_code():
    coded = {call.func for _, call in calls() if code_of(call)}
    methods = [
        (file, node)
        for file, node in nodes()
        if isinstance(node, ast.Attribute) and LOG_METHOD.fullmatch(ast.unparse(node))
    ]
    assert len(methods) > 100
    assert [(file, node.lineno) for file, node in methods if node not in coded] == []


def test_no_warning_uses_a_plain_logger():
    plain = {file for file, call in calls() if ast.unparse(call.func) == "logging.getLogger"}
    for file, node in nodes():
        if isinstance(node, ast.Attribute) and node.attr in {"warning", "error", "exception"}:
            owner = ast.unparse(node.value)
            assert "getLogger" not in owner, file
            if file in plain:
                source = (ROOT / "sdk/ritornello" / file).read_text()
                assert f"{owner} = logging.getLogger" not in source, file


def test_the_reference_lists_exactly_the_codes_of_the_source():
    codes = (code_of(call) for _, call in calls())
    used = {code.value for code in codes if isinstance(code, ast.Constant)} - {""}
    listed = re.findall(r"^\| `([a-z_]+)` \|", PAGE.read_text(), re.MULTILINE)
    assert sorted(listed) == sorted(used)


def test_the_reference_lists_each_warning_class_with_its_base():
    exported = [getattr(ritornello, name) for name in ritornello.__all__]
    classes = [kind for kind in exported if isinstance(kind, type) and issubclass(kind, Warning)]
    listed = re.findall(r"^\| `(\w+Warning)` \| `(\w+)` \|", PAGE.read_text(), re.MULTILINE)
    assert dict(listed) == {kind.__name__: kind.__base__.__name__ for kind in classes}


@pytest.fixture
def _factory_with_code() -> Iterator[None]:
    original = logging.getLogRecordFactory()

    def factory(*args, **options):
        record = original(*args, **options)
        record.code = 42
        return record

    logging.setLogRecordFactory(factory)
    yield
    logging.setLogRecordFactory(original)


@pytest.mark.usefixtures("_factory_with_code")
def test_a_record_without_our_code_keeps_its_error_and_its_caller(caplog):
    try:
        int("x")
    except ValueError:
        Log("ritornello").exception("failed", extra={"code": "internal_error"})
    (record,) = caplog.records
    assert (record.code, record.exc_info[0], record.pathname) == (42, ValueError, __file__)


async def fail_twice(server) -> None:
    """Let a handler raise an error until its session is parked."""
    app = ritornello.App()

    @app.handler("ship", max_attempts=2, repeat_ms=1000)
    async def ship(_session):
        raise ValueError("no address")

    async with server.run(app) as running, server.client() as client:
        await client.new("ship", key="a", after=0)
        await running.advance(60)
        assert (await client.get(("ship", "a"))).phase == "parked"


@pytest.mark.live
async def test_records_have_their_code_logger_and_module(ritornello_server, caplog):
    await fail_twice(ritornello_server)
    assert {(record.code, record.name, record.module) for record in caplog.records} == {
        ("handler_failed", "ritornello.worker", "base"),
        ("session_parked", "ritornello.worker", "session_base"),
    }


@pytest.mark.live
async def test_a_filter_drops_one_code(ritornello_server, caplog):
    with caplog.filtering(lambda record: getattr(record, "code", None) != "handler_failed"):
        await fail_twice(ritornello_server)
    assert [record.code for record in caplog.records] == ["session_parked"]


@pytest.mark.live
@pytest.mark.usefixtures("_factory_with_code")
async def test_a_record_factory_keeps_its_own_code(ritornello_server, caplog):
    await fail_twice(ritornello_server)
    assert [record.code for record in caplog.records] == [42, 42, 42]


@pytest.mark.live
async def test_a_determinism_check_logs_its_code(ritornello_server, caplog, monkeypatch):
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    app = ritornello.App(ritornello_server.url)

    @app.function
    async def ship():
        order = str(uuid4())
        await app.step(len, order)
        return order

    async with app.working():
        await (await ship.start()).result()
    assert [record.code for record in caplog.records] == ["variable_nondeterministic"]


@pytest.mark.live
@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_worker_shows_codes_only_on_a_terminal(is_terminal):
    program = f"""
import logging, sys
from ritornello.cli.processes.logs import show_log
sys.stderr.isatty = lambda: {is_terminal}
show_log("")
logging.getLogger("ritornello.worker").warning("ours", extra={{"code": "prefetch_off"}})
logging.getLogger("shop").warning("theirs", extra={{"code": 404}})
"""
    done = subprocess.run(  # noqa: S603
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    code = " code=prefetch_off" if is_terminal else ""
    assert done.stderr == f"WARNING ours{code}\nWARNING theirs\n"


USERS_TESTS = """
import uuid
import ritornello

def test_replay(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def ship():
        order = str(uuid.uuid4())
        app.step(len, order)
        return order

    with ritornello_server.run(app):
        ship.start().result()

def test_verdict(ritornello_sync_client):
    with ritornello_sync_client.new("ship"):
        pass
"""


@pytest.mark.live
@pytest.mark.parametrize(
    ("options", "failed", "shown"),
    [
        ("", ["test_replay"], {"NoVerdict"}),
        ("-W ignore::ritornello.DeterminismWarning", [], {"NoVerdict"}),
        ("-o filterwarnings=ignore::RuntimeWarning", [], {"NoVerdict"}),
        ("-W error::ritornello.NoVerdictWarning", ["test_replay", "test_verdict"], {"NoVerdict"}),
    ],
)
def test_pytest_filters_by_class(tmp_path, options, failed, shown):
    (tmp_path / "test_shop.py").write_text(USERS_TESTS)
    command = [sys.executable, "-m", "pytest", "--tb=line", "-pno:schemathesis", *options.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)  # noqa: S603
    assert re.findall(r"FAILED test_shop.py::(\w+)", done.stdout) == failed, done.stdout
    assert set(re.findall(r"(Determinism|NoVerdict)Warning: ", done.stdout)) == shown
