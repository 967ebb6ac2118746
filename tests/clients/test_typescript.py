"""With the types that openapi-typescript makes from a server's document, natural code works."""

import shutil
from pathlib import Path

import pytest

from tests.api.servers import in_a_thread, server
from tests.clients.tools import FOLDER, run

pytestmark = pytest.mark.needs("npm")


def test_a_typed_client_works(tmp_path: Path) -> None:
    modules = tmp_path / "node_modules"
    modules.symlink_to(FOLDER / "node_modules")
    for name in ("package.json", "program.ts"):
        shutil.copy(FOLDER / name, tmp_path)
    with in_a_thread(server(tmp_path / "data")) as running:
        document = f"{running.url}/openapi.json"
        run(modules / ".bin/openapi-typescript", document, "-o", tmp_path / "ritornello.ts")
        options = ("--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022")
        types = ("--typeRoots", modules / "@types", "--types", "node")
        run(modules / ".bin/tsc", *options, *types, tmp_path / "program.ts")
        run("node", tmp_path / "program.js", running.url)
