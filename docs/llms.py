"""Generate `llms.txt`, an index of the documentation for language models (llmstxt.org)."""

import posixpath
import re
from pathlib import Path

_TARGET = re.compile(r"(?<=\]\()[^)]+")

_HEAD = """\
# Ritornello

> A Raft-replicated store of sessions: durable jobs with appendable data and an optional unique \
key. If a worker dies, another continues from the saved progress. Durable functions (workflows) \
for Python are built on sessions, and resume from their last step after a crash. Ritornello needs \
no external database.

To use sessions, read `docs/python/sessions.md` and `docs/python/how-to.md`. A job is done when \
its handler returns, and is retried if the handler raises an exception. Other languages use \
the REST API (`docs/http.md`) or the WebSocket API (`docs/protocol.md`). `docs/words.md` maps \
Ritornello's names to the usual terms.

To write a function, read `docs/python/functions.md` first. Side effects belong in \
`app.step(call, *args)`, because the code between steps is replayed after each sleep or crash, \
and must be deterministic. `docs/python/replay.md` has the basics, `docs/python/recipes.md` the \
common patterns, and `docs/python/reference.md` all signatures. The detailed rules are in \
`docs/reference/`. All pages are Markdown, and links are relative to the repository. A running \
server describes its REST API at `/openapi.json`.

"""


def llms_txt() -> str:
    """The file `llms.txt`, with the pages that `docs/README.md` lists."""
    contents = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
    sections = contents[contents.index("## ") :]
    return _HEAD + _TARGET.sub(lambda found: posixpath.normpath(f"docs/{found[0]}"), sections)
