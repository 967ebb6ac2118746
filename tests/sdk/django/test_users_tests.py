"""Runs work in the tests of a Django project, with and without a transaction around each test."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import ritornello.sync
from tests.sdk.django.projects import environment, postgresql, sqlite

pytestmark = pytest.mark.live


TESTS = Path(__file__).parent / "project" / "shop" / "users_tests.py"


@pytest.mark.parametrize(
    "kind",
    [
        "memory",
        pytest.param("postgresql", marks=pytest.mark.needs("postgres")),
    ],
)
def test_with_pytest_django(request, tmp_path, kind, ritornello_server):
    database = sqlite(tmp_path / "shop.db")
    if kind == "postgresql":
        database = postgresql(*map(request.getfixturevalue, ("postgres", "postgres_database")))
    options = ["-c", os.devnull, "--noconftest", "--import-mode=importlib", "-W", "error", "-q"]
    options += ["-p", "ritornello_pytest", "-p", "pytest_django.plugin", "-p", "no:cacheprovider"]
    options += ["-p", "pytest_asyncio.plugin", "--asyncio-mode=auto"]
    options += ["-o", "asyncio_default_fixture_loop_scope=function"]
    variables = environment(
        DATABASES={"default": database}, RITORNELLO={"URL": ritornello_server.url}
    )
    done = subprocess.run(  # noqa: S603 - our own tests
        [sys.executable, "-m", "pytest", *options, "--ds=tests.sdk.django.project.settings", TESTS],
        env={**variables, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    warned = re.findall(r"::(\w+)\n.*UsageWarning: this test starts book at", done.stdout)
    assert warned == [
        "test_a_start_without_the_fixture",
        "test_a_message_with_a_start_without_the_fixture",
    ], done.stdout


@pytest.mark.usefixtures("shop")
@pytest.mark.parametrize("server", ["configured", "of the kit", "named later"])
def test_only_the_cluster_of_the_settings_is_real(server, ritornello_server, monkeypatch):
    from django.test.utils import setup_test_environment, teardown_test_environment

    from ritornello.django.real_cluster import watch_tests

    url = ritornello_server.url
    unknown_to_the_kit = url.replace("127.0.0.1", "localhost")
    at_start = {
        "configured": unknown_to_the_kit,
        "of the kit": url,
        "named later": "http://127.0.0.1:1",
    }[server]
    monkeypatch.setenv("RITORNELLO_URL", at_start)
    app = ritornello.sync.App()
    watch_tests(app)
    if server == "named later":
        monkeypatch.setenv("RITORNELLO_URL", unknown_to_the_kit)

    assert not app._parts.is_real_in_test()
    setup_test_environment()
    try:
        assert app._parts.is_real_in_test() == (server == "configured")
    finally:
        teardown_test_environment()
