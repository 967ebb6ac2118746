"""Generate the reference of the Python client from its docstrings: `docs/python/reference.md`."""

import re
import textwrap
from dataclasses import replace

from docs.interface import MODULES, Member, Thing, module_doc, things

_HEAD = (
    "# Python client reference\n\n"
    "New to Ritornello? Start with the [sessions tutorial](sessions.md), or the one on "
    "[durable functions](functions.md). The [glossary](../words.md) explains the terms.\n\n"
    "Declarations omit `self`, and members inherited from another class on this page. "
    "`# read` marks read-only attributes. "
    "`make docs` generates this page from the docstrings of `sdk/ritornello`.\n"
)

_SYNC = "ritornello.sync"
_SEE = {
    _SYNC: "The classes and methods are those of [ritornello](#ritornello), without `async` and "
    "`await`. `new`, `acquire`, `take` and `resume` return the session itself, not an `Opening`. A "
    "worker has a thread for each active session. A thread cannot be cancelled, so if its session "
    "is lost, the next operation on the session raises `LeaseLost`.",
    "ritornello.testing": "See the [testing guide](testing.md) for examples.",
}

# The options of `App.function` by subject, in the order of the page.
_OPTION_GROUPS = {
    "Everyday": ("name", "max_attempts", "timeout", "keep"),
    "Failures": ("repeat_ms", "repeat_cap_ms", "final", "on_give_up", "keep_parked_ms"),
    "Schedules": ("every", "cron", "zone", "missed", "give_way"),
    "Limits and order": (
        "max_active",
        "max_active_per_group",
        "max_starts_per_minute",
        "max_starts_per_minute_per_group",
        "take_turns",
        "in_order",
    ),
    "Cancellation": ("cancel_children", "deadline"),
    "Stored data": ("history", "keep_steps", "errors", "sealed"),
}
_BEFORE_OPTIONS = "def function(\n    *,\n"

_WIDTH = 88
_FIELD = re.compile(r"[\w.]+(: | = )")


def reference_page() -> str:
    """The page `python/reference.md`."""
    parts = [_HEAD, _contents()]
    known: dict[str, Thing] = {}
    for module in MODULES:
        parts.append(f"## {module}\n\n{module_doc(module)}\n")
        if module in _SEE:
            parts.append(f"{_SEE[module]}\n")
        found = _described(module)
        known |= {one.name: one for one in found}
        parts += [_section(module, _without_inherited(one, known)) for one in found]
    # Declarations without text between them share a block.
    return "\n".join(parts).replace("```\n\n```py\n", "\n")


def _described(module: str) -> list[Thing]:
    """The exports that have a section under this module, and not under `ritornello`."""
    if module == _SYNC:
        return []
    above = () if module == MODULES[0] else list(things(MODULES[0]))
    return [one for one in things(module) if one not in above]


def _without_inherited(found: Thing, others: dict[str, Thing]) -> Thing:
    """Drop the constructor and the members that the page already shows with a base class."""
    _, _, names = found.shown[0].partition(f"class {found.name}(")
    bases = [others[name] for name in re.findall(r"\w+", names) if name in others]
    inherited = {one for base in bases for one in (*base.shown, *base.members)}
    return replace(
        found,
        shown=tuple(one for one in found.shown if one not in inherited),
        members=tuple(one for one in found.members if one not in inherited),
    )


def _contents() -> str:
    """The table of contents."""
    lines = ["| Module | Content |", "| --- | --- |"]
    for module in MODULES:
        links = [f"[{one.name}](#{_anchor(module, one.name)})" for one in _described(module)]
        content = ", ".join(links) or "the same API, without asyncio"
        lines.append(f"| [{module}](#{module.replace('.', '')}) | {content} |")
    return "\n".join(lines) + "\n"


def _title(module: str, name: str) -> str:
    return f"{module}.{name}"


def _anchor(module: str, name: str) -> str:
    """The anchor of a heading, as GitHub makes it: lower case, no dots."""
    return _title(module, name).replace(".", "").lower()


def _section(module: str, found: Thing) -> str:
    """The section about a class or function, with its members."""
    fields = [one for one in found.members if _FIELD.match(one.shown[0])]
    others = [one for one in found.members if one not in fields]
    parts = [f"### {_title(module, found.name)}\n", _code([*found.shown, *map(_field, fields)])]
    if found.doc:
        parts.append(f"{found.doc}\n")
    for one in others:
        parts.append(_code(one.shown))
        if one.doc:
            parts.append(f"{one.doc}\n")
    return "\n".join(parts)


def _field(found: Member) -> str:
    """A field or property, with its description beside it, or above it if that is long."""
    (shown,) = found.shown
    doc = " ".join(found.doc.split())
    if not doc:
        return shown
    line = f"{shown}: {doc}" if shown.endswith("  # read") else f"{shown}  # {doc}"
    if len(line) <= _WIDTH:
        return line
    above = textwrap.wrap(doc, _WIDTH, initial_indent="# ", subsequent_indent="# ")
    return "\n".join([*above, shown])


def with_grouped_options(declaration: str) -> str:
    """Sort the options of `App.function` under headings. Other declarations stay as they are."""
    if not declaration.startswith(_BEFORE_OPTIONS):
        return declaration
    *options, last_line = declaration.removeprefix(_BEFORE_OPTIONS).split("\n")
    ungrouped = {option.partition(":")[0].strip(): option for option in options}

    lines: list[str] = []
    for subject, names in _OPTION_GROUPS.items():
        lines.append(f"    # {subject}")
        lines += [ungrouped.pop(name) for name in names]
    if ungrouped:
        raise LookupError(f"add these options to _OPTION_GROUPS: {', '.join(ungrouped)}")
    return _BEFORE_OPTIONS + "\n".join([*lines, last_line])


def _code(shown: list[str] | tuple[str, ...]) -> str:
    return "\n".join(["```py", *map(with_grouped_options, shown), "```\n"])
