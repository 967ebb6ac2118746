"""Durable functions, which finish even if workers or nodes crash.

A run is a session, and its journal is that session's data. Code belongs here if only functions need
it: how they are defined, called, executed and replayed. docs/design.md lists the folders.
"""

from ritornello.functions.backend.large_values import Cleaned
from ritornello.functions.calling.function import Function
from ritornello.functions.calling.job import Job
from ritornello.functions.calling.lists import RunFilter, RunSummary
from ritornello.functions.calling.run import Run
from ritornello.functions.calling.starter import Starter
from ritornello.functions.core.interruptions import Cancelled, Later
from ritornello.functions.execution.current import CurrentRun, current_run, step_key
from ritornello.functions.hooks import Hooks
from ritornello.functions.messages import Message
from ritornello.functions.steps import Step
from ritornello.functions.views import GivenUp, RunView, StepView
from ritornello.runs.answers import RunChanges, RunCount, RunCounts

__all__ = [
    "Cancelled",
    "Cleaned",
    "CurrentRun",
    "Function",
    "GivenUp",
    "Hooks",
    "Job",
    "Later",
    "Message",
    "Run",
    "RunChanges",
    "RunCount",
    "RunCounts",
    "RunFilter",
    "RunSummary",
    "RunView",
    "Starter",
    "Step",
    "StepView",
    "current_run",
    "step_key",
]
