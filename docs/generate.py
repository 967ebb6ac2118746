"""Generate the pages and files that are derived from the code: `make docs`.

`tests/docs/test_docs.py` fails if a page is out of date.
"""

from pathlib import Path

from docs.llms import llms_txt
from docs.reference import reference_page
from docs.settings import settings_page
from helm.dashboard import dashboard_json
from helm.values import chart_readme, values_schema, values_yaml, worker_defaults
from ritornello_state import TRANSITIONS, Phase
from ritornello_state.transitions import Transition

DOCS = Path(__file__).parent

_HEAD = """\
# Phases of a session

| Phase | The session |
| --- | --- |
| stored | waits until it is due; a message does not wake it |
| waiting | waits for a message, or until it is due; clients see `stored` |
| ready | is due, and waits for a consumer |
| active | is leased to a consumer |
| parked | is dead-lettered: it stays in its theme until it is unparked or removed |
| done | has finished; its result is retained until it expires |

The table lists all state transitions. In any other phase, an operation is rejected with
`wrong_phase`, or with `lease_lost` if its epoch (the fencing token) is outdated. *By* is the
sender: an *operator* acts for the holder and sends the epoch, a *producer* sends no epoch, and the
*cluster* acts automatically. When a consumer disconnects, a `Release` applies `Store` to each
session that it held. A `Send` that creates a session applies `New` first.

`Await` is a `Store` that waits for a message. `AcquireSession` acquires a specific session. `Claim`
resumes a held session on a new connection. `Reap` requeues a *stale* session, whose lease has
expired.

`make docs` generates this page from `state/ritornello_state/transitions.py`.
"""


def name(phase: Phase) -> str:
    """The name of a phase for users."""
    return phase.name.lower()


def diagram(rows: tuple[Transition, ...]) -> str:
    """A Mermaid state diagram of the phases and the operations between them."""
    edges: dict[tuple[Phase, Phase], list[str]] = {}
    for row in rows:
        if row.source is row.target:
            continue
        acts = edges.setdefault((row.source, row.target), [])
        if row.act not in acts:
            acts.append(row.act)
    lines = ["```mermaid", "stateDiagram-v2"]
    for (source, target), acts in edges.items():
        ends = ["[*]" if phase is Phase.NOTHING else name(phase) for phase in (source, target)]
        lines.append(f"    {ends[0]} --> {ends[1]}: {', '.join(acts)}")
    lines.append("```")
    return "\n".join(lines)


def table(rows: tuple[Transition, ...]) -> str:
    """A Markdown table of all transitions. A row can have several phases and operations."""
    sources: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        target = "same" if row.target is row.source else name(row.target)
        rest = f"{row.actor} | {target} | {row.when}"
        sources.setdefault((row.act, rest), []).append(name(row.source))
    acts: dict[tuple[str, str], list[str]] = {}
    for (act, rest), phases in sources.items():
        acts.setdefault((", ".join(phases), rest), []).append(act)
    lines = ["| From | Operation | By | To | When |", "| --- | --- | --- | --- | --- |"]
    lines.extend(
        f"| {source} | {', '.join(some)} | {rest} |" for (source, rest), some in acts.items()
    )
    return "\n".join(lines)


def transitions_page() -> str:
    """The page `transitions.md`."""
    return f"{_HEAD}\n{diagram(TRANSITIONS)}\n\n{table(TRANSITIONS)}\n"


PAGES = {
    "transitions.md": transitions_page,
    "settings.md": settings_page,
    "python/reference.md": reference_page,
    "../llms.txt": llms_txt,
    "../helm/ritornello/README.md": chart_readme,
    "../helm/ritornello/files/dashboard.json": dashboard_json,
    "../helm/ritornello/files/worker.yaml": worker_defaults,
    "../helm/ritornello/values.schema.json": values_schema,
    "../helm/ritornello/values.yaml": values_yaml,
}

if __name__ == "__main__":
    for name_of_page, make in PAGES.items():
        (DOCS / name_of_page).write_text(make(), encoding="utf-8")
