"""The policy settings that a job would escape if it had no group."""

from collections.abc import Callable


def setting_for_groups(value_of: Callable[[str], object]) -> str:
    """The name of a setting that requires each job to have a group, or an empty string."""
    for name in ("in_order", "max_starts_per_minute_per_group"):
        if value_of(name):
            return name
    return ""
