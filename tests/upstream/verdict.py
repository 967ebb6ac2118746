"""Compares the results with the lists of exceptions, and those with the manual."""

import re
from collections.abc import Collection

from tests.support.archives import ROOT
from tests.upstream.exceptions import BROKEN, DIFFERENT, LEFT_OUT

MANUAL = ROOT / "docs/python/celery.md"


def problems_of_lists(tests: Collection[str], manual: str) -> list[str]:
    missing = {*LEFT_OUT, *DIFFERENT, *BROKEN} - set(tests)
    rows = re.findall(r"^\| (.+) \| \S.* \|$", manual, re.MULTILINE)  # those with a reason
    named = set(re.findall(r"`(test_\w+)`", " ".join(rows)))
    different = {one.partition("[")[0].rpartition("::")[2] for one in DIFFERENT}
    return [
        *(f"{one} is listed, but does not exist" for one in sorted(missing)),
        *(f"{one} is missing in the manual" for one in sorted(different - named)),
        *(f"{one} is in the manual, but is not listed" for one in sorted(named - different)),
    ]


def problem_of(test: str, ours: str, with_redis: str | None) -> str | None:
    """A result is passed, failed or skipped. An expected failure counts as skipped."""
    if ours == "passed":
        return f"{test} is listed, but passes" if test in DIFFERENT | BROKEN else None
    if with_redis == "passed":
        return None if test in DIFFERENT else f"{test} passes only with Redis"
    if test in DIFFERENT:
        return f"{test} is listed as different, but does not pass with Redis"
    # Otherwise, a broken setup would pass.
    if ours == "failed" and test not in BROKEN:
        return f"{test} fails, and does not pass with Redis either"
    return None
