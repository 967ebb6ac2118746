"""Runs work in the tests of a Django project, with and without a transaction around each test."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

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
def test_with_pytest_django(request, tmp_path, kind):
    database = sqlite(tmp_path / "shop.db")
    if kind == "postgresql":
        database = postgresql(*map(request.getfixturevalue, ("postgres", "postgres_database")))
    options = ["-c", os.devnull, "--noconftest", "--import-mode=importlib", "-W", "error", "-q"]
    options += ["-p", "ritornello_pytest", "-p", "pytest_django.plugin", "-p", "no:cacheprovider"]
    options += ["-p", "pytest_asyncio.plugin", "--asyncio-mode=auto"]
    options += ["-o", "asyncio_default_fixture_loop_scope=function"]
    done = subprocess.run(  # noqa: S603 - our own tests
        [sys.executable, "-m", "pytest", *options, "--ds=tests.sdk.django.project.settings", TESTS],
        env={**environment(DATABASES={"default": database}), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
