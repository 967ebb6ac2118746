"""The codes, outcomes and texts of the failures, and which of them are worth a retry."""

import re
from dataclasses import FrozenInstanceError, fields

import pytest

from ritornello_state import Failure, Outcome, errors
from ritornello_state.errors import (
    FAILURE_BY_CODE,
    FAILURE_FIELDS,
    FAILURES,
    LeaseLost,
    LimitExceeded,
    Malformed,
    Refused,
    SessionNotFound,
    TxnAborted,
)


def made(failure: type[Failure]) -> Failure:
    """A failure with a value in every field."""
    values: dict[str, object] = {"int": 41, "str": "word", "Failure": SessionNotFound()}
    return failure(
        *(values[getattr(one.type, "__name__", str(one.type))] for one in fields(failure))
    )


def test_all_failures_of_the_module_are_registered() -> None:
    found = {
        one
        for one in vars(errors).values()
        if isinstance(one, type) and issubclass(one, Failure) and one is not Failure
    }
    assert found == set(FAILURES)
    assert {failure.code: failure for failure in FAILURES} == FAILURE_BY_CODE
    assert len(FAILURE_BY_CODE) == len(FAILURES)


def test_only_a_skip_overload_and_a_temporary_limit_are_retryable() -> None:
    retryable = {failure.code for failure in FAILURES if made(failure).retryable}
    assert retryable == {"skipped", "overloaded"}
    assert LimitExceeded("themes", 2, 1).retryable
    assert not LimitExceeded("chunk_bytes", 2, 1).retryable


@pytest.mark.parametrize("cause", [SessionNotFound(), LimitExceeded("themes", 2, 1)])
def test_an_aborted_transaction_is_as_retryable_as_its_cause(cause: Failure) -> None:
    assert TxnAborted(0, cause).retryable == cause.retryable


@pytest.mark.parametrize("failure", FAILURES)
def test_the_code_is_the_name_in_lower_case(failure: type[Failure]) -> None:
    assert re.sub(r"(?<!^)([A-Z])", r"_\1", failure.__name__).lower() == failure.code


@pytest.mark.parametrize("failure", FAILURES)
def test_the_text_is_a_readable_sentence_with_the_values(failure: type[Failure]) -> None:
    text = str(made(failure))
    assert failure.__name__ not in text
    assert not re.search(r"[<>{}=]|None|\(\)", text)
    assert text == text.strip()
    assert not text[0].isupper()
    assert not text.endswith(".")
    if failure is not Malformed:
        assert " " in text
        expected = [
            one for one in FAILURE_FIELDS[failure] if one not in ("session_id", "holder_id")
        ]
        for name in expected:
            value = getattr(made(failure), name)
            assert str(value) in text, f"{name} is not in the text"


@pytest.mark.parametrize("failure", FAILURES)
def test_failures_are_values(failure: type[Failure]) -> None:
    one = made(failure)
    assert one == made(failure)
    assert hash(one) == hash(made(failure))
    assert failure.__doc__
    assert FAILURE_FIELDS[failure] == tuple(field.name for field in fields(failure))
    with pytest.raises((FrozenInstanceError, AttributeError, TypeError)):
        one.code = "other"  # type: ignore[misc]


def test_the_outcome_is_unknown_only_if_the_batch_may_be_applied_already() -> None:
    unknown = {failure.code for failure in FAILURES if failure.outcome is Outcome.UNKNOWN}
    assert unknown == {"sequence_expired", "incarnation_superseded"}


def test_refused_has_its_failure() -> None:
    failure = LeaseLost(1, 2, 3)
    assert Refused(failure).failure is failure
    assert str(failure) in str(Refused(failure))
