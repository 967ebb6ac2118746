"""Recognises the runs of Django's tasks. A queue is a function, and a task's path is the group."""

import re

_QUEUES = ("tasks.", "async_tasks.")
_PATH = re.compile(r"\w+(\.\w+)+")


def is_queue(function: str) -> bool:
    """Whether the runs of a function are tasks."""
    return function.startswith(_QUEUES)


def task_of(function: str, group: str) -> str:
    """The path of a run's task, such as `shop.mails.welcome`. Empty for other runs."""
    return group if is_queue(function) and _PATH.fullmatch(group) else ""
