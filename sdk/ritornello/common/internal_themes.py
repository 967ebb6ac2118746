"""The themes in which adapters keep their own data. They hold no runs, so they need no worker."""

from ritornello.common.names import OUTBOX_THEME

CELERY_BINDINGS = "._bindings"  # follows the broker's prefix
CELERY_NOTICES = "._notices."  # stands between the broker's prefix and the name of an exchange


def is_internal(theme_name: str) -> bool:
    """Whether a theme belongs to an adapter, and not to a function or a queue."""
    return (
        theme_name == OUTBOX_THEME
        or theme_name.endswith(CELERY_BINDINGS)
        or CELERY_NOTICES in theme_name
    )
