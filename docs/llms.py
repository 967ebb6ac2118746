"""Generate `llms.txt`, an index of the documentation for language models (llmstxt.org)."""

import re
from pathlib import Path

_ROW = re.compile(r"^\| (\[.*\]\(.*\.md\)) \| (.*) \|$", re.MULTILINE)

_HEAD = """\
# Ritornello

> A Raft-replicated store of sessions, with durable functions for Python on top. A function \
continues from its last step, whatever dies meanwhile. It needs no database.

To write a function, read `python/functions.md` first. Everything with an effect belongs in \
`app.step(call, *args)`, because the code between steps runs again after each sleep or crash. \
`python/replay.md` has the rules, `python/recipes.md` the common patterns, and \
`python/reference.md` all signatures. All pages are Markdown, and links are relative to the \
repository. A running server describes its HTTP interface at `/openapi.json`.

## Docs

- [README.md](README.md): install it, and run a first function
"""


def llms_txt() -> str:
    """The file `llms.txt`, with the pages that the README lists."""
    readme = (Path(__file__).parents[1] / "README.md").read_text(encoding="utf-8")
    return _HEAD + "".join(f"- {link}: {text}\n" for link, text in _ROW.findall(readme))
