"""Numbers and times, as the commands print them."""

from datetime import UTC, datetime


def counted(count: int, noun: str) -> str:
    """`1 run`, `12 runs`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def sessions(count: int) -> str:
    return counted(count, "session")


def moment(time_ms: int) -> str:
    """Format a time of the cluster's clock."""
    if not time_ms:
        return "before its clock was set"
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
