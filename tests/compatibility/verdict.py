"""Compares the results of earlier tests with the list of exceptions."""

from collections.abc import Collection

from tests.compatibility.plugin import function_of

# Some tests are skipped, or need a mark that is not selected. But not this many.
RUN_SHARE_MIN = 0.8


def unlisted(results: dict[str, str], listed: Collection[str]) -> list[str]:
    """The cases that have failed, and are no exception."""
    failed = (case for case, result in results.items() if result == "failed")
    return sorted(case for case in failed if not {case, function_of(case)} & set(listed))


def problems(
    wanted: Collection[str], results: dict[str, str], listed: Collection[str]
) -> list[str]:
    """Find the problems in the results of the `wanted` functions."""
    found = [f"{case} fails" for case in unlisted(results, listed)]
    for test in sorted(test for test in listed if function_of(test) in wanted):
        cases = [result for case, result in results.items() if test in (case, function_of(case))]
        if not cases:
            found.append(f"{test} is listed, but does not exist")
        elif "passed" in cases:
            found.append(f"{test} is listed, but passes")
    run = {function_of(case) for case, result in results.items() if result != "skipped"}
    if len(run) < RUN_SHARE_MIN * len(wanted):
        found.append(f"only {len(run)} of {len(wanted)} tests have run")
    return found
