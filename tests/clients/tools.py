"""Runs the programs that generate, compile and run clients."""

import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest

from ritornello_api.http.openapi import document
from ritornello_api.routes.table import ROUTES

FOLDER = Path(__file__).parent
SOURCES = FOLDER.parents[1] / "sdk" / "typescript"


def run(*command: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=cwd)  # noqa: S603
    assert done.returncode == 0, f"{command[:3]} failed:\n{done.stdout[-5000:]}\n{done.stderr}"
    return done.stdout


def project_with_package(folders: pytest.TempPathFactory) -> Path:
    """Build the TypeScript client, and install it in a new project."""
    built, project = folders.mktemp("built"), folders.mktemp("project")
    generated = shutil.ignore_patterns("node_modules", "dist", "openapi.ts", "*.tgz")
    shutil.copytree(SOURCES, built, ignore=generated, dirs_exist_ok=True)
    (built / "node_modules").symlink_to(SOURCES / "node_modules")
    (built / "openapi.json").write_bytes(msgspec.json.encode(document(ROUTES)))
    run("env", "OPENAPI=openapi.json", "npm", "pack", cwd=built)
    (project / "package.json").write_text('{"type": "module"}')
    run("npm", "install", "--offline", "--no-audit", *built.glob("*.tgz"), cwd=project)
    return project


def compile_in(project: Path, *programs: Path, module: str = "nodenext") -> None:
    """Copy programs in TypeScript to a project, and compile them there."""
    for one in programs:
        if one.parent != project:
            shutil.copy(one, project)
    modules = FOLDER / "node_modules"
    options = ("--strict", "--skipLibCheck", "--module", module, "--lib", "es2022")
    types = ("--typeRoots", modules / "@types", "--types", "node")
    run(modules / ".bin/tsc", *options, *types, *(one.name for one in programs), cwd=project)
