"""Durable functions, which finish even if workers or nodes crash."""

from ritornello.functions.app import App
from ritornello.functions.calling.function import Function
from ritornello.functions.calling.run import Run
from ritornello.functions.calling.starter import Starter

__all__ = ["App", "Function", "Run", "Starter"]  # `ritornello.sync` converts their methods
