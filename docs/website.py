"""Hooks of MkDocs, for `make site`.

The site has the folders of the repository, so a link is the same in both. It contains the manual
and all that the manual links to. A source file or a folder becomes a page that shows it.
"""

# MkDocs has an environment of its own.
# mypy: disable-error-code="import-not-found"

import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
CONTENTS = "docs/README.md"

_UNCHANGED = (".md", ".png", ".svg")
_ROW = re.compile(r"^- \[(.*?)\]\((.*?)\)", re.MULTILINE)
# Code is matched too, so that nothing inside it is taken for a link.
_LINK = re.compile(r"(?s:(`+).*?\1)|\]\((?P<target>[^)#:\s]+)(?=[)#])")
_CELL = re.compile(r"<td.*?</td>")
_DIAGRAM = re.compile(r"^```mermaid\n.*?^```\n", re.MULTILINE | re.DOTALL)


def on_config(config: MkDocsConfig) -> None:
    """Take the navigation from the table of contents."""
    config.nav = []
    for section in _read(CONTENTS).split("\n## ")[1:]:
        pages = [{title: _resolve(CONTENTS, target)} for title, target in _ROW.findall(section)]
        config.nav.append({section.partition("\n")[0]: pages})
    config.nav.append({"All pages": CONTENTS})


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Follow the links from the table of contents. MkDocs reports those without a target."""
    found = Files(one for one in files if one.src_dir != config.docs_dir)  # those of the theme
    for path in (config.theme["logo"], *config.extra_css, *config.extra_javascript):
        found.append(File.generated(config, path, abs_src_path=str(ROOT / path)))
    waiting = [CONTENTS]
    while waiting:
        path = waiting.pop()
        if _on_site(path) in found.src_uris or not (ROOT / path).exists():
            continue
        file = File.generated(
            config, _on_site(path), content=_content(path), inclusion=InclusionLevel.NOT_IN_NAV
        )
        found.append(file)
        if file.is_documentation_page():
            targets = (one["target"] for one in _LINK.finditer(file.content_string))
            waiting += [_resolve(path, target) for target in targets if target]
    return found


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point links at the pages of source files."""

    def link(found: re.Match[str]) -> str:
        return f"]({_on_site(found['target'])}" if found["target"] else found[0]

    if page.file.src_uri == "CHANGELOG.md":
        page.meta["search"] = {"boost": 0.2}  # it names every feature, but explains none
    # The theme would load Mermaid from another host. A table has the same facts as the diagram.
    return _LINK.sub(link, _DIAGRAM.sub("", markdown))


def on_page_content(html: str, **_: object) -> str:
    """GitHub needs a backslash before a bar in a table, even in code. MkDocs would show it."""
    return _CELL.sub(lambda cell: cell[0].replace(r"\|", "|"), html)


def _read(path: str) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


def _resolve(page: str, target: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), target))


def _on_site(path: str) -> str:
    return path if path.endswith(_UNCHANGED) else f"{path.rstrip('/')}.md"


def _content(path: str) -> str | bytes:
    source = ROOT / path
    if path.endswith(_UNCHANGED):
        return source.read_bytes()
    if source.is_dir():
        names = sorted(one.name for one in source.glob("[!.]*") if one.is_file())
        body = "".join(f"- [`{name}`]({source.name}/{name})\n" for name in names)
    else:
        body = f"``````{source.suffix[1:]}\n{_read(path)}\n``````\n"
    return f"---\nsearch: {{exclude: true}}\nhide: [navigation, toc]\n---\n# `{path}`\n\n{body}"
