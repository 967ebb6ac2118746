"""The check of a release notices each kind of mismatch."""

import pytest

from tests.upstream.exceptions import BROKEN, DIFFERENT, LEFT_OUT
from tests.upstream.verdict import MANUAL, problem_of, problems_of_lists


def test_the_manual_names_exactly_the_differences():
    tests, manual = [*LEFT_OUT, *DIFFERENT, *BROKEN], MANUAL.read_text("utf-8")
    assert problems_of_lists(tests, manual) == []
    assert problems_of_lists(tests[1:], manual.replace("test_scheduled", "test_other")) == [
        f"{tests[0]} is listed, but does not exist",
        "test_scheduled is missing in the manual",
        "test_other is in the manual, but is not listed",
    ]


@pytest.mark.parametrize(
    ("test", "ours", "with_redis", "is_fine"),
    [
        ("unlisted", "passed", None, True),
        ("unlisted", "skipped", "skipped", True),
        ("unlisted", "skipped", "passed", False),
        ("unlisted", "failed", "passed", False),
        ("unlisted", "failed", "failed", False),
        (min(DIFFERENT), "failed", "passed", True),
        (min(DIFFERENT), "failed", "failed", False),
        (min(DIFFERENT), "passed", None, False),
        (min(BROKEN), "failed", "failed", True),
        (min(BROKEN), "failed", "passed", False),
        (min(BROKEN), "passed", None, False),
    ],
)
def test_a_result_must_match_its_list(test, ours, with_redis, is_fine):
    assert (problem_of(test, ours, with_redis) is None) == is_fine
