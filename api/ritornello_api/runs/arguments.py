"""Checks the names and the number of a run's arguments, as a call in Python does."""

from collections.abc import Collection

from ritornello_api.functions.declarations import Declaration

_STARS = {"args": "*", "kwargs": "**"}


def mismatch(declaration: Declaration, count: int, names: Collection[str]) -> str:
    """Say why `count` arguments and these named ones do not fit. Empty if they do."""
    problem = _problem(declaration, count, names)
    signature = ", ".join(_STARS.get(one.kind, "") + one.name for one in declaration.parameters)
    return problem and f"({signature}) {problem}"


def _problem(declaration: Declaration, count: int, names: Collection[str]) -> str:
    parameters = [one for one in declaration.parameters if one.kind not in _STARS]
    kinds = {one.kind for one in declaration.parameters}
    places = [one.name for one in parameters if one.kind != "keyword"]
    if count > len(places) and "args" not in kinds:
        return f"takes at most {len(places)} in `args`, not {count}"
    given = set(places[:count])
    named = {one.name for one in parameters if one.kind != "positional"}
    for name in names:
        if name in named:
            if name in given:
                return f"has {name!a} both in `args` and in `kwargs`"
            given.add(name)
        elif "kwargs" not in kinds:
            return f"takes no {name[:40]!a} in `kwargs`"
    missing = [one.name for one in parameters if one.required and one.name not in given]
    return f"needs {', '.join(missing)}" if missing else ""
