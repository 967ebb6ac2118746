"""The files of `make release` work outside of the checkout, with the examples of their READMEs."""

import json
import re
import sys
from importlib.metadata import version
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from tests.clients.tools import SOURCES, compile_in
from tests.kubernetes.shell import outside
from tests.release.files import FOLDER, built
from tests.sdk.docs.pages import ROOT, Block, run_shell, sections

pytestmark = [pytest.mark.live, pytest.mark.long, pytest.mark.timeout(1200)]

CLIENT_WHEEL, SERVER_WHEEL = "ritornello-*-any.whl", "ritornello_server-*-any.whl"
# With a network of their own, the examples can use their port. No process or mount stays behind.
ISOLATED = (
    *("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-ec", 'ip link set lo up; "$@"', "sh"),
)


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def examples(page: Path) -> list[Block]:
    """The blocks of a page, without the commands for installing."""
    return [one for part in sections(page) for one in part.blocks if one.language != "sh"]


def commands(text: str) -> Block:
    return Block(Path(__file__).name, 0, "console", text)


def readme(compiled: str) -> list[Block]:
    shown = f"ritornello-server, version {version('ritornello-server')}\n…\ncompiled: {compiled}"
    console = 'import urllib.request as web; print(web.urlopen("http://127.0.0.1:7601").read())'
    return [
        commands(f"$ ritornello-server --version\n{shown}"),
        *examples(ROOT / "README.md"),
        commands(f"$ python -c '{console}'\n…<title>…"),
    ]


def install(client: str, server: str) -> list[str]:
    """Returns the start of a command that sees only the installed files."""
    outside(f"'{sys.executable}' -m venv venv")
    outside(f"venv/bin/pip install '{built(client)}[cli]' '{built(server)}'", PYTHONPATH="")
    here = Path.cwd()
    return [*ISOLATED, "env", "-i", f"PATH={here}/venv/bin:/usr/bin:/bin", f"HOME={here}"]


def test_each_file_has_its_checksum():
    checked = outside(f"cd '{FOLDER}'; LC_ALL=C sha256sum --check --strict SHA256SUMS")
    names = {one.name for one in FOLDER.iterdir()} - {"SHA256SUMS"}
    assert set(checked.splitlines()) == {f"{one}: OK" for one in names}


@pytest.mark.parametrize(
    ("client", "server", "compiled"),
    [
        ("ritornello-[0-9]*.tar.gz", "ritornello_server-*.tar.gz", "no"),
        (CLIENT_WHEEL, SERVER_WHEEL, "no"),
        (CLIENT_WHEEL, "ritornello_server-*manylinux*.whl", "yes"),
    ],
    ids=["sdists", "wheels", "compiled"],
)
def test_the_readme_works_with(client, server, compiled):
    run_shell(readme(compiled), {}, before=install(client, server))


def test_the_readme_works_in_the_image(tmp_path):
    outside("prepare.sh")
    store = ("--root", f"{tmp_path}/images", "--runroot", f"{tmp_path}/run")
    buildah = ("buildah", *store, "--storage-driver", "overlay")
    outside(f"gunzip < '{built('ritornello-image-*')}' > image.tar")
    outside(f"unshare --mount {' '.join(buildah)} from --name node docker-archive:image.tar")
    inside = [*ISOLATED, *buildah, "run", "--isolation", "chroot", "--network", "host", "node"]
    blocks = [block for block in readme("yes") if "$ curl" not in block.text]  # it has no curl
    run_shell([commands("$ id -u\n10001"), *blocks], {}, before=inside)


def test_the_readme_of_the_npm_package_works(tmp_path):
    Path("package.json").write_text('{"type": "module"}')
    outside(f"npm install --offline --no-audit '{built('ritornello-npm-*')}'")
    program = tmp_path / "readme.ts"
    caller, worker = examples(SOURCES / "README.md")
    program.write_text(caller.text)
    (tmp_path / "worker.ts").write_text(worker.text)
    compile_in(tmp_path, program, tmp_path / "worker.ts")
    function = next(one for one in examples(ROOT / "docs" / "runs.md") if one.file)
    calling = commands(
        "$ ritornello-server serve 2> server.log &\n"
        f"$ ritornello run {Path(function.file).stem} 2> worker.log &\n"
        f"$ '{outside('node -p process.execPath').strip()}' readme.js\n"
        "…1 Main"
    )
    run_shell([function, calling], {}, before=install(CLIENT_WHEEL, SERVER_WHEEL))


def test_the_site_needs_no_file_outside_of_it(tmp_path):
    outside(f"tar -xf '{built('ritornello-site-*')}'")
    site = tmp_path / "site"
    pages = set(site.rglob("*.html")) - {site / "404.html"}  # its links need a web server
    assert site / "index.html" in pages
    for page in pages:
        for link in re.findall(r'<\w[^<>]* (?:href|src)="([^"]*)"', page.read_text("utf-8")):
            address = urlsplit(link)
            if not address.scheme:
                target = (page.parent / unquote(address.path)).resolve()
                assert target.is_relative_to(site), f"{page}: {link}"
                assert target.exists(), f"{page}: {link}"
    index = json.loads((site / "search" / "search_index.json").read_bytes())
    assert any("send_parcel" in one["text"] for one in index["docs"])
