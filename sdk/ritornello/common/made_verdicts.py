"""Remembers the verdicts that a handler makes, so that a forgotten `return` cannot end its job."""

import sys
from contextvars import ContextVar
from inspect import CO_OPTIMIZED

_made: ContextVar[list[object] | None] = ContextVar("ritornello_made_verdicts", default=None)

_MAKER_DEPTH = 3  # `note_made`, two frames of the constructor, and then its caller


def watch_verdicts() -> list[object]:
    """Call this before a handler, in its context. The list gets its unused verdicts."""
    verdicts: list[object] = []
    _made.set(verdicts)
    return verdicts


def note_made(verdict: object) -> None:
    """Remember a verdict or a `Later`, if a handler makes it."""
    verdicts = _made.get()
    # Only functions have this flag. A module that the handler imports may define constants.
    if verdicts is not None and sys._getframe(_MAKER_DEPTH).f_code.co_flags & CO_OPTIMIZED:
        verdicts.append(verdict)


def note_used(verdict: object) -> None:
    """Forget a verdict, because a session has got it."""
    if verdicts := _made.get():
        for position, unused in enumerate(verdicts):
            if unused is verdict:  # an equal verdict may have been dropped
                del verdicts[position]
                return
