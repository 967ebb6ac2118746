"""Keeps a function in memory while its run is stored, so that a message needs no replay."""

from itertools import chain

from ritornello.functions.attempts import open_questions
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.frames import callers
from ritornello.functions.execution.guarded import is_guarded
from ritornello.models import SessionView
from ritornello.runs import questions
from ritornello.runs.records import (
    CANCEL,
)
from ritornello.verdicts import Store


async def stay(activation: Activation, verdict: Store) -> SessionView | None:
    """Store the run, and return it if it soon comes back and the function can go on."""
    definition = activation.definition
    run_backend = activation.run_backend

    def fits(view: SessionView) -> bool:
        names = {message.name for message in view.messages if message.number >= (verdict.seen or 0)}
        return bool(names) and CANCEL not in names and definition.newest is definition

    # A late clean-up would keep a lock from other runs, or disturb the run on its next worker.
    if CANCEL in activation.heard or any(map(is_guarded, chain(callers(), *activation.frames()))):
        return None

    if questions.QUESTION in activation.heard:
        await open_questions.close_all(activation, but=activation.questions)
    await run_backend.close_output()
    return await run_backend.stay(verdict, fits)
