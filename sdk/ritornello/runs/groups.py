"""The policy settings that a job would escape if it had no group."""

from collections.abc import Callable


def setting_for_groups(value_of: Callable[[str], object]) -> str:
    """The name of a setting that requires a group of each job. Empty if there is none."""
    for name in ("in_order", "max_starts_per_minute_per_group"):
        if value_of(name):
            return name
    return ""
