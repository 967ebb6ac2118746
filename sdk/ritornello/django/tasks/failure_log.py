"""Keeps the log short when many tasks fail: it gets one traceback for each cause, and a count.

Only the text of a record changes. It keeps its exception, for handlers such as Sentry's.
"""

import logging
import threading
import time
from collections import Counter
from traceback import walk_tb

from ritornello.functions.for_tasks import first_error, function_and_key, summary_of
from ritornello.runs.tasks import is_queue

_OURS = "ritornello.functions"
_PERIOD_S = 3600.0  # after this time, tracebacks are shown again, because logs are rotated


class _OneTraceback(logging.Filter):
    def __init__(self) -> None:
        super().__init__()
        self._counts: Counter[tuple[object, ...]] = Counter()  # by cause
        self._until_s = 0.0
        self._counting = threading.Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        function, key = function_and_key()
        if not is_queue(function) or not isinstance(error, Exception):
            return True
        summary = summary_of(error, "message")
        if record.name != _OURS:  # Django reports a failure just before we do
            record.exc_text = summary
        elif (count := self._count(key.rpartition("-")[0], first_error(error))) > 1:
            record.exc_text = f"{summary} ({count} times; the first has a traceback)"
        return True

    def _count(self, task: str, error: Exception) -> int:
        frames = [(frame.f_code, line) for frame, line in walk_tb(error.__traceback__)]
        cause = task, type(error), *frames  # a library's errors may all share their last frame
        with self._counting:
            if time.monotonic() >= self._until_s:
                self._counts.clear()
                self._until_s = time.monotonic() + _PERIOD_S
            self._counts[cause] += 1
            return self._counts[cause]


_FILTER = _OneTraceback()


def shorten_failures() -> None:
    """Add the filter to the loggers that report failed tasks."""
    for name in (_OURS, "django.tasks", "django_tasks"):
        logging.getLogger(name).addFilter(_FILTER)
