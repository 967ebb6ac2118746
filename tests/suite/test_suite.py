"""The rules for tests hold, tried on a small project."""

import re
from textwrap import dedent

import pytest

from tests.suite import running
from tests.suite.needs import ROOT

pytestmark = pytest.mark.live

CONFTEST = """
    names = "needs purity leftovers results stalls tiers".split()
    pytest_plugins = [f"tests.suite.{one}" for one in names]

    def pytest_configure(config):
        for mark in "live long needs quick slow timeout".split():
            config.addinivalue_line("markers", mark)
"""
IMPORTS = "import asyncio, contextlib, pathlib, socket, subprocess, threading, time, pytest\n"
FAILS_ONCE = """
    def test_once():
        has_run = pathlib.Path("has_run").exists()
        pathlib.Path("has_run").touch()
        assert has_run
"""


@pytest.fixture
def suite(tmp_path, monkeypatch, capfd):
    """Runs the tests in a text. Returns the exit status and the output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (tmp_path / "conftest.py").write_text(dedent(CONFTEST))

    def run(tests, *words):
        (tmp_path / "test_shop.py").write_text(IMPORTS + dedent(tests))
        status = running.main(["-pxdist", "-n0", "-rA", "-vv", "--tb=no", *words])
        return status, capfd.readouterr().out

    return run


def passed(output):
    return re.findall(r"^PASSED test_shop.py::test_(\w+)", output, re.MULTILINE)


def test_a_pure_test_cannot_sleep_open_a_socket_or_start_a_process(suite):
    status, output = suite("""
        @pytest.fixture(scope="module")
        def server():
            with socket.create_server(("127.0.0.1", 0)): yield

        @pytest.mark.live
        def test_live(server): time.sleep(0.001)
        def test_fixture(server): ...
        def test_loop(): asyncio.run(asyncio.sleep(0.001))
        def test_thread():
            thread = threading.Thread(target=time.sleep, args=[0.001])
            thread.start(); thread.join()
        def test_caught():
            with contextlib.suppress(BaseException): subprocess.run("true")
        def test_pure(): asyncio.run(asyncio.sleep(0))
    """)
    assert (status, passed(output)) == (1, ["live", "pure"])
    assert dict(re.findall(r"test_(\w+) - Failed: this test (.*), so", output)) == {
        "fixture": "opens a socket",
        "loop": "sleeps",
        "thread": "sleeps",
        "caught": "starts a process",
    }


def test_a_client_ends_with_its_test_or_with_its_shared_fixture(suite):
    status, output = suite("""
        from ritornello.transport.thread import CoreThread

        pytestmark = pytest.mark.live

        def count(): return [one.name for one in threading.enumerate()].count("ritornello")

        @pytest.fixture(scope="session")
        def database(): time.sleep(0.001)

        @pytest.fixture(scope="class")
        def worker(database):
            time.sleep(0.001)
            CoreThread("ritornello").start()

        class TestShared:
            def test_first(self, worker): ...
            def test_second(self, worker): assert count() == 1

        def test_after_the_fixture(): assert count() == 0
        def test_with_a_database(database): CoreThread("ritornello").start()
        def test_after_the_test(): assert count() == 0
    """)
    assert status == 0, output


@pytest.mark.parametrize(
    ("tier", "expected"),
    [("quick", ["chosen"]), ("rest", ["live", "slow"]), ("long", ["long"])],
)
def test_a_live_test_is_quick_only_if_somebody_has_chosen_it(suite, tier, expected):
    tests = """
        pytestmark = pytest.mark.live
        def test_live(): ...
        @pytest.mark.quick
        def test_chosen(): ...
        @pytest.mark.quick
        @pytest.mark.slow
        def test_slow(): ...
        @pytest.mark.long
        def test_long(): ...
    """
    assert passed(suite(tests, f"--tier={tier}")[1]) == expected


@pytest.mark.parametrize(("words", "expected"), [((), 0), (("--complete",), 1)])
def test_what_the_machine_lacks_is_not_tested(suite, monkeypatch, words, expected):
    monkeypatch.setenv("PATH", "")
    status, output = suite("@pytest.mark.needs('chromium')\ndef test_page(): 1 / 0", *words)
    assert status == expected
    assert "NOT TESTED: 1 of the tests, because this machine lacks Chromium\n" in output


@pytest.mark.parametrize(
    ("before", "words", "expected", "is_flaky"),
    [
        ("pytestmark = pytest.mark.live", ("--second-try",), 0, True),
        ("pytestmark = pytest.mark.live", (), 1, False),
        ("", ("--second-try",), 1, False),
        ("pytestmark = pytest.mark.live\ndef test_never(): 1 / 0", ("--second-try",), 1, True),
    ],
    ids=["live", "not asked for", "pure", "beside a real failure"],
)
def test_only_a_live_test_gets_a_second_try(suite, before, words, expected, is_flaky):
    status, output = suite(before + dedent(FAILS_ONCE), *words)
    assert (status, "FLAKY: test_shop.py::test_once " in output) == (expected, is_flaky)


def test_the_second_try_does_not_need_the_cache_that_other_runs_share(suite, tmp_path):
    (tmp_path / ".pytest_cache").touch()  # pytest cannot use a file as its cache
    passes = "\ndef test_first_only(): open('calls', 'a').write('call')"
    status, _ = suite(f"pytestmark = pytest.mark.live{dedent(FAILS_ONCE)}{passes}", "--second-try")
    assert (status, (tmp_path / "calls").read_text()) == (0, "call")


@pytest.mark.parametrize(("budget_s", "expected"), [(1_000, 0), (0.01, 1)])
def test_a_run_shows_its_costs_and_fails_over_its_budget(suite, monkeypatch, budget_s, expected):
    monkeypatch.setattr(running, "BUDGET_S", budget_s)
    status, output = suite("def test_sum(): sum(range(10**7))", "--budget")
    assert status == expected
    [file_s] = re.findall(r"([\d.]+) s  test_shop.py", output)
    assert float(file_s) > 0


def test_stalls_let_a_short_time_pass(suite):
    tests = """
        @pytest.mark.live
        def test_hasty():
            begun_s = time.monotonic()
            time.sleep(0.3)
            assert time.monotonic() - begun_s < 0.9
    """
    assert suite(tests, "--stalls=1")[0] == 1
