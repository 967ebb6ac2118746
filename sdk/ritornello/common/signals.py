"""The signals that stop a program, on all systems."""

import os
import signal
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any

# Windows has SIGBREAK (Ctrl-Break), which other programs can send. There, SIGTERM only comes from
# the program itself.
STOPPING = tuple(
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGBREAK") if hasattr(signal, name)
)
ONCE_S = 0.1  # signals within this time count once, because the command `timeout` sends two

# These are called at Ctrl-C, and may interrupt the main thread anywhere.
ctrl_c_listeners: set[Callable[[], object]] = set()


def report_ctrl_c() -> None:
    """Tell the listeners. The handlers of `on_signal` do this by themselves."""
    for listener in ctrl_c_listeners.copy():
        listener()


def on_signal(number: signal.Signals, call: Callable[[], object]) -> Any:  # noqa: ANN401 - the type of `signal.signal`
    """Call a function at a signal, in this process only. Returns the former handler.

    A fork inherits the handler, but must not keep it: `multiprocessing` ends its processes with
    SIGTERM, and would wait for ever.
    """
    owner = os.getpid()

    def handle(*_: object) -> None:
        if os.getpid() == owner:
            if number == signal.SIGINT:
                report_ctrl_c()
            call()
        # A forked child ignores Ctrl-C: the terminal sends it to the whole process group, but steps
        # must be able to finish.
        elif number != signal.SIGINT:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    return signal.signal(number, handle)


def may_be_ctrl_c() -> bool:
    """Whether Ctrl-C can raise KeyboardInterrupt here. If not, some code has raised it."""
    if threading.current_thread() is not threading.main_thread():
        return False
    handler = signal.getsignal(signal.SIGINT)
    return callable(handler) and getattr(handler, "__module__", None) != __name__


@contextmanager
def on_signals(
    call: Callable[[], object], signals: Collection[signal.Signals] = STOPPING
) -> Iterator[None]:
    """Call a function at each of the signals. Works only in the main thread.

    The function may interrupt the main thread anywhere. This does not use the event loop's
    `add_signal_handler`, because Windows does not have it.
    """
    former_handlers = {number: on_signal(number, call) for number in signals}
    try:
        yield
    finally:
        for number, handler in former_handlers.items():
            # None: the handler was not set from Python, so Python cannot restore it.
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
