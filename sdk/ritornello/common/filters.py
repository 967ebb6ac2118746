"""Checks the filters of a call that changes many sessions or runs."""

from collections.abc import Mapping
from typing import TypeVar

from msgspec import UnsetType

T = TypeVar("T")


def value_or_none(value: T | UnsetType) -> T | None:
    """The value of a filter, or None if the caller has left it out."""
    return None if isinstance(value, UnsetType) else value


def refuse_empty(filters: Mapping[str, object]) -> None:
    """Raise ValueError if a filter is None or blank.

    Such a value usually comes from an unset variable. Ignoring it would select everything.
    """
    for name, value in filters.items():
        if value is None or (isinstance(value, str) and not value.strip()):
            problem = "None" if value is None else "empty"
            raise ValueError(f"{name} is {problem}: give it a value, or leave this filter out")
