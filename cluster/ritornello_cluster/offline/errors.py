"""Why a directory or a state is refused. Errors of the disk itself are in `storage.errors`."""


class UnsuitableError(Exception):
    """A directory or a state does not allow what was asked."""


class NothingLeftError(Exception):
    """Too little is readable to make a state."""
