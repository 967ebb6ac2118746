"""Compares what has broken since the release with the changelog's upgrade steps."""

import re
from collections.abc import Iterator, Mapping

from tests.support.releases import VERSION

# A name in the interface: an export, perhaps its member, and perhaps a parameter.
Name = tuple[str, ...]

_UPGRADE_SECTION = re.compile(r"^### Before you upgrade\n(.*?)(?=^#|\Z)", re.MULTILINE | re.DOTALL)


def upgrade_steps(changelog: str) -> list[str]:
    """The lines under each "Before you upgrade" since the release."""
    newer, _ = changelog.split(f"\n## [{VERSION}]")
    return "".join(_UPGRADE_SECTION.findall(newer)).splitlines()


def example_problems(
    results: Mapping[str, bool], exceptions: Mapping[str, str], steps: list[str]
) -> Iterator[str]:
    for test, has_passed in results.items():
        if test not in exceptions:
            if not has_passed:
                yield f"{test} fails: fix the code, or list it with its upgrade step"
        elif has_passed:
            yield f"{test} is listed, but passes"
        elif not exceptions[test].strip() or not any(exceptions[test] in step for step in steps):
            yield f"{test} is listed, but the changelog lacks its upgrade step"
    for test in sorted(exceptions.keys() - results.keys()):
        yield f"{test} is listed, but has not run"


def names_in(listing: str) -> set[Name]:
    """The names in a version of `tests/sdk/interface.txt`."""
    names: set[Name] = set()
    for block in listing.split("\n\n"):
        export, *declarations = re.split(r"\n    (?=[^ )])", block)
        export_name = export.rpartition(".")[2]
        names.add((export,))
        for declaration in declarations:
            member = re.match(r"(?:async )?(?:def )?(\w+)[(:]", declaration)
            if member is None:  # a class line, a decorator, or a keyword such as `with`
                continue
            # Callers write a constructor's parameters after the name of its class.
            path = (export,) if member[1] in {"__init__", export_name} else (export, member[1])
            parameters = re.findall(r"(?<=[( ])(\w+): ", declaration)
            names |= {path, *((*path, parameter) for parameter in parameters)}
    return names


def unexplained_removals(released: str, today: str, steps: list[str]) -> list[str]:
    """The names that are gone, and that no upgrade step has as code."""
    removed = names_in(released) - names_in(today)
    code = " ".join(span for step in steps for span in re.findall(r"`([^`]+)`", step))
    words = set(re.findall(r"\w+", code))
    # The step for a class or method also covers its members and parameters.
    outermost = [".".join(name) for name in removed if name[:-1] not in removed]
    return sorted(name for name in outermost if name.rpartition(".")[2] not in words)
