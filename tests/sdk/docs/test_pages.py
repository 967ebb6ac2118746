"""Execute every code block of the documentation, and compare its output with the page.

The conventions, for `docs/python/*.md` and `sdk/README.md`:

- A `python` block runs in an event loop, so it can use `await` at the top level, as in
  `python -m asyncio`.
- All pages use one server, as readers do. So each has themes of its own. Only `recipes.md`,
  `cancellation.md`, `replay.md`, `guard.md`, `hooks.md` and `delivery.md` start servers of the test
  kit.
- On those six, `how-to.md` and `client.md`, each section (a `##` heading) runs on its own: first
  the blocks above the first section, then the section's blocks. On other pages, all blocks run
  together. Blocks that run together share one namespace.
- A `text` block is the output of the block before it, where `…` stands for any text. Each block
  that prints something is followed by a `text` block.
- A block that begins with a comment like `# works.py` is written to that file, and not run.
- A `console` block runs in a shell, in the directory of those files. It has commands after `$ `,
  and their output.
- Addresses are replaced by the addresses of the test's servers: `http://127.0.0.1:7601`, and
  `https://orders.example.org:7601` for a server with TLS and a token. The server's token is in
  the file `token`, and its certificate authority in `ca.pem`. `http://127.0.0.1:7602` is replaced
  by an address without a server, so that the tests do not use a cluster that runs on this machine.
- `toml` and `sh` blocks are not run.

`README.md`, `http.md` and the other pages about functions run in a shell, as does `sessions.md`:
see `test_tutorial.py`. The reference has only declarations (`py`). `clusters.md`, `testing.md`,
`cli.md` and `workers.md` have tests elsewhere.
"""

import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trustme

import ritornello
from ritornello.testing import LocalServer
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import Running, in_a_thread, server
from tests.sdk.docs.pages import PAGES, ROOT, Block, run, sections

ADDRESS = "http://127.0.0.1:7601"
AWAY = "http://127.0.0.1:7602"
SECURE = "https://orders.example.org:7601"
NO_SERVER = "http://127.0.0.1:9"
RECIPES = (PAGES / "how-to.md", PAGES / "client.md")
FUNCTION_RECIPES = tuple(
    PAGES / f"{name}.md"
    for name in ("recipes", "cancellation", "replay", "guard", "hooks", "delivery")
)
STORIES = (ROOT / "sdk" / "README.md",)
FOLLOWED = (
    ROOT / "README.md",
    PAGES / "functions.md",
    PAGES / "agents.md",
    PAGES / "people.md",
    PAGES / "celery.md",
    PAGES / "django.md",
    PAGES / "django-tasks.md",
    PAGES / "fastapi.md",
    PAGES / "large-values.md",
    PAGES / "sealed.md",
    PAGES / "sessions.md",
    PAGES / "clusters.md",
    ROOT / "docs" / "http.md",
    ROOT / "docs" / "nodejs.md",
    ROOT / "docs" / "runs.md",
    ROOT / "docs" / "incidents.md",
    ROOT / "docs" / "deployments.md",
)


@dataclass(frozen=True)
class Case:
    """Blocks that run together."""

    title: str
    blocks: tuple[Block, ...]

    @property
    def text(self) -> str:
        return "".join(block.text for block in self.blocks)


def recipes_of(pages: tuple[Path, ...]) -> Iterator[Case]:
    for before, *recipes in map(sections, pages):
        for section in recipes:
            if section.blocks:
                yield Case(section.title, (*before.blocks, *section.blocks))


def cases() -> Iterator[Case]:
    yield from recipes_of(RECIPES)
    for path in STORIES:
        blocks = [block for section in sections(path) for block in section.blocks]
        yield Case(str(path.relative_to(ROOT)), tuple(blocks))


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a server for all pages, as readers have one."""
    with in_a_thread(server(tmp_path_factory.mktemp("data"))) as node:
        yield node.url


@pytest.fixture
def servers() -> Iterator[ExitStack]:
    """Keeps servers running, each in its own event loop, as a page's code may block its loop."""
    with ExitStack() as stack:
        yield stack


def secured(directory: Path, servers: ExitStack) -> Running:
    """Start a server with TLS and a token. Writes `ca.pem` and `token` to the current folder."""
    token, authority = new_token(), trustme.CA()
    authority.cert_pem.write_to_path("ca.pem")
    Path("token").write_text(token, encoding="utf-8")
    directory.mkdir()
    made = server(directory, tokens=entry(token), authority=authority)
    return servers.enter_context(in_a_thread(made))


@pytest.mark.live
@pytest.mark.parametrize("case", list(cases()), ids=lambda case: case.title)
async def test_the_output_of_a_page_is_correct(
    case: Case, url: str, servers: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "folder"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)  # like `python`
    monkeypatch.setenv("RITORNELLO_URL", url)  # for the command line
    changes = {ADDRESS: url, AWAY: NO_SERVER}
    if SECURE in case.text:
        changes[SECURE] = secured(tmp_path / "secured", servers).url
    names: dict[str, object] = {"__name__": "__main__"}
    await run(case.blocks, names, changes)
    if isinstance(client := names.get("client"), ritornello.Client):
        await client.close()
    for path in folder.glob("*.py"):
        module = sys.modules.pop(path.stem, None)  # a block may have imported the file
        if module is not None and hasattr(module, "client"):
            module.client.close()


@pytest.mark.live
@pytest.mark.parametrize("case", list(recipes_of(FUNCTION_RECIPES)), ids=lambda case: case.title)
async def test_the_output_of_a_recipe_for_functions_is_correct(case: Case, shown: list) -> None:
    names: dict[str, object] = {"__name__": "__main__"}
    try:
        await run(case.blocks, names, {})
    finally:
        if isinstance(local := names.get("server"), LocalServer):
            local.stop()
    assert not [str(warning.message) for warning in shown]


_THEME = re.compile(
    r"""(?:\bnew|acquire|handler|events|set_policy)\(\s*"([\w-]+)"  # in Python
    |/themes/([\w-]+)  # with curl
    |^@app\.function.*\n(?:async\ )?def\ (\w+)""",
    re.MULTILINE | re.VERBOSE,
)


def test_examples_can_be_followed_in_any_order_with_one_server() -> None:
    """No two of them share a theme, so they never get each other's sessions."""
    places: dict[str, str] = {}
    pages = [
        (one.name, tuple(b for part in sections(one) for b in part.blocks)) for one in FOLLOWED
    ]
    pages.append(("coming-from.md", sections(PAGES / "coming-from.md")[0].blocks))
    for title, blocks in (*pages, *((case.title, case.blocks) for case in cases())):
        text = "\n".join(block.text for block in blocks)
        for theme in {next(filter(None, one)) for one in _THEME.findall(text)}:
            before = places.setdefault(theme, title)
            assert before == title, f"{before!r} and {title!r} both use the theme {theme}"


@pytest.mark.live
def test_the_program_for_users_of_other_systems_runs(
    ritornello_server: LocalServer, capsys: pytest.CaptureFixture[str]
) -> None:
    program = sections(PAGES / "coming-from.md")[0].blocks[0]
    shop: dict[str, Any] = {}
    exec(program.text, shop)  # noqa: S102 - our own page
    with ritornello_server.run(shop["app"]):
        assert shop["ship_later"].start("1 Main Street").result() == "label for 1 Main Street"
    assert capsys.readouterr().out == "handed over: label for 1 Main Street\n"


def test_all_blocks_have_a_known_language() -> None:
    known = {"python", "js", "text", "console", "toml", "sh", "json", "yaml", "nginx"}
    for path in (*RECIPES, *FUNCTION_RECIPES, *STORIES, *FOLLOWED):
        for section in sections(path):
            for block in section.blocks:
                assert block.language in known, block.place
