"""Tells whether an error has ended a wait for other runs that can still do their work.

A cleanup for such an error could refund an order that is then shipped.
"""

from ritornello.errors import RunParked

_MARK = "_ritornello_leaves_runs"


def mark_left(error: BaseException) -> None:
    """Note that a timeout or a cancelled task has ended a wait for runs with this error."""
    vars(error)[_MARK] = True


def mark_handled(error: BaseException | None) -> None:
    """Note that the function deals with an error, so that its cleanup may follow."""
    for cause in _chain_of(error):
        if _is_marked(cause):
            vars(cause)[_MARK] = False


def leaves_runs(error: BaseException) -> bool:
    chain = _chain_of(error)
    is_late_or_parked = any(isinstance(cause, RunParked | TimeoutError) for cause in chain)
    return is_late_or_parked and any(map(_is_marked, chain))


def _is_marked(error: BaseException) -> bool:
    return bool(vars(error).get(_MARK, isinstance(error, RunParked)))


def _chain_of(error: BaseException | None) -> list[BaseException]:
    """An error, the members of its group, and the errors during which these were raised."""
    found: dict[int, BaseException] = {}  # a member's context may be its own group
    pending = [error]
    while pending:
        if (cause := pending.pop()) is not None and id(cause) not in found:
            found[id(cause)] = cause
            pending.append(cause.__context__)
            pending += cause.exceptions if isinstance(cause, BaseExceptionGroup) else ()
    return [*found.values()]
