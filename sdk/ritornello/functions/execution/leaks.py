"""Keeps sealed values out of plain runs, and warns where that is too late.

Children do not inherit the seal, because their workers may have no secret. So the worker's code
decides. If it lacks the seal of the run, it probably lacks that of the children too.
"""

from ritornello.functions.backend.declared import is_seal_taken_back
from ritornello.functions.backend.interface import Interrupted
from ritornello.functions.core.divergence import HAND_BACK
from ritornello.functions.definition import Definition
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import current, current_step, refuse
from ritornello.functions.log import log
from ritornello.functions.values.sealing import PLAIN_RECEIVER
from ritornello.verdicts import Park

_HANDED_BACK = "sealed runs of {0} wait for a worker whose code has sealed=True for {0}"
_GETS = "a run of {0} that is not sealed gets {1}, and may store sealed data in clear"
_PLAIN_JOB = (
    "{0}.new would store values of a sealed run in clear. If you mean that, use "
    "app.step({0}.new, ...)"
)
_CLEAR = (
    "a sealed run of {0} gets a message that is stored in clear. Send it from Python code that has "
    "the run's secret and sealed=True for {0}, or with `ritornello runs send`"
)


def refuse_plain_caller(called: Definition) -> None:
    """Park a run that is not sealed before it records the values of a sealed function."""
    task = current.get() if called.is_sealed else None
    if task is not None and task.activation.run_backend.seal is None:
        caller = task.activation.definition
        if not caller.is_sealed:
            why = f"{caller.name} would store values of the sealed function {called.name} in clear"
            task.activation.park(f"{why}: give it sealed=True too")
        warn_if_plain_run(task.activation, f"values of {called.name}")


async def needs_sealed_worker(activation: Activation) -> bool:
    """Decline a sealed run if this worker's code lacks the seal, except after a rollback."""
    definition = activation.definition
    if activation.run_backend.seal is None or definition.is_sealed:
        return False

    age_ms = activation.run_backend.now_ms - activation.run_backend.view.created_ms
    if await is_seal_taken_back(definition.access.client, definition.name, age_ms):
        return False
    _warn_once(definition, _HANDED_BACK.format(definition.name), code="seal_missing")
    await activation.run_backend.decline()
    return True


async def hand_back_before(receiver: Definition) -> None:
    """Call this first in the step that starts a function, or sends to it. Replays skip that.

    A user's own step is never interrupted, because each hand-back would repeat its effects.
    """
    work = current_step.get()
    is_plain = not receiver.newest.is_sealed
    if work is not None and is_plain and await needs_sealed_worker(work.activation):
        raise Interrupted(HAND_BACK)


def refuse_plain_receiver(receiver: Definition) -> None:
    """Park a sealed run before a function stores its arguments or its message in clear."""
    work = current_step.get()
    caller = work or current.get()
    if caller is None or receiver.newest.is_sealed or receiver.newest.is_plain_on_purpose:
        return

    activation = caller.activation
    if _is_sealed(activation):
        reason = PLAIN_RECEIVER.format(receiver.name)
        if work is not None:
            raise Park(reason)  # a step may be in another thread
        activation.park(reason)


def refuse_plain_job(handler: object, name: str) -> None:
    """Park a sealed run before it stores a payload, except in `app.step(handler.new, …)`."""
    work = current_step.get()
    caller = work or current.get()
    if caller is None or not _is_sealed(caller.activation):
        return
    step_function = None if work is None else getattr(work.call, "func", None)
    if getattr(step_function, "__self__", None) is not handler:
        refuse(Park(_PLAIN_JOB.format(name)))


def _is_sealed(activation: Activation) -> bool:
    return activation.definition.is_sealed or activation.run_backend.seal is not None


def warn_if_plain_run(activation: Activation, what: str) -> None:
    """Call this when a run gets sealed data. It may have begun before its function was sealed."""
    if activation.run_backend.seal is None and not activation.run_backend.is_check:
        _warn_once(
            activation.definition,
            _GETS.format(activation.definition.name, what),
            code="sealed_data_exposed",
        )


def warn_if_sealed_run(activation: Activation) -> None:
    """Call this when a run gets a message in clear. Its sender may have code without the seal."""
    if activation.run_backend.seal is not None and not activation.run_backend.is_check:
        warn_of_clear_message(activation.definition)


def warn_of_clear_message(receiver: Definition) -> None:
    _warn_once(receiver, _CLEAR.format(receiver.name), code="sealed_data_exposed")


def _warn_once(definition: Definition, text: str, *, code: str) -> None:
    if text not in definition.leaks:
        definition.leaks.add(text)
        log.warning("%s", text, extra={"code": code})
