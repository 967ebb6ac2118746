"""Durable functions, which finish even if workers or nodes crash."""

from ritornello.functions.app import App, FunctionWorker
from ritornello.functions.asking import step_key
from ritornello.functions.function import Function
from ritornello.functions.interruptions import Cancelled, Later
from ritornello.functions.large import Cleaned
from ritornello.functions.runs import Run
from ritornello.functions.steps import Step
from ritornello.functions.timeline import RunView, StepView

__all__ = [
    "App",
    "Cancelled",
    "Cleaned",
    "Function",
    "FunctionWorker",
    "Later",
    "Run",
    "RunView",
    "Step",
    "StepView",
    "step_key",
]
