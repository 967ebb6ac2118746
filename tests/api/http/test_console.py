"""The console is served completely, with the listed copies of its libraries."""

import re
import tomllib
from hashlib import sha256
from pathlib import Path
from urllib.parse import urljoin
from zipfile import ZipFile

import pytest
from hatchling.build import build_wheel

from tests.api.http.client import Client

ROOT = Path(__file__).parents[3]
CONSOLE = ROOT / "api" / "ritornello_api" / "console"

_LINKS = {
    "/": re.compile(r'(?:src|href)="([^"]+)"'),
    ".js": re.compile(r'(?:from |import\()"([^"]+)"'),
}


@pytest.mark.live
async def test_every_file_that_the_page_needs_is_served(caller: Client) -> None:
    seen: set[str] = set()
    left = ["/"]
    while left:
        path = left.pop()
        answer = await caller.get(path)
        assert answer.status == 200, path
        assert "default-src 'none'; script-src 'self'" in answer.headers["Content-Security-Policy"]
        seen.add(path)
        links = _LINKS.get(Path(path).suffix or path)
        if links is not None and "/vendor/" not in path:
            found = {urljoin(path, link) for link in links.findall(answer.body.decode())}
            left += found - seen - set(left)
    files = {f"/console/{path.relative_to(CONSOLE)}" for path in CONSOLE.glob("*/*.[jcs]*")}
    assert files <= seen


@pytest.mark.live
async def test_a_browser_does_not_load_an_unchanged_file_again(caller: Client) -> None:
    tag = (await caller.get("/")).headers["ETag"]
    answer = await caller.get("/", headers={"If-None-Match": tag})
    assert (answer.status, answer.body) == (304, b"")


@pytest.mark.live
@pytest.mark.parametrize("path", ["/console/app/none.js", "/console/..%2Fhttp/app.py"])
async def test_no_other_files_are_served(caller: Client, path: str) -> None:
    assert (await caller.get(path)).problem == (404, "not_found")


def test_libraries_are_as_they_were_published() -> None:
    vendor = CONSOLE / "vendor"
    listed = tomllib.loads((vendor / "libraries.toml").read_text())["files"]
    assert {one["name"]: one["sha256"] for one in listed} == {
        path.name: sha256(path.read_bytes()).hexdigest()
        for path in vendor.iterdir()
        if path.name not in {"libraries.toml", "preact.d.ts", "preact.js"}
    }


@pytest.mark.slow
def test_the_wheel_has_the_console(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    with ZipFile(tmp_path / build_wheel(str(tmp_path))) as wheel:
        names = set(wheel.namelist())
    files = {str(path.relative_to(ROOT / "api")) for path in CONSOLE.rglob("*") if path.is_file()}
    assert files - names == {"ritornello_api/console/vendor/preact.d.ts"}
