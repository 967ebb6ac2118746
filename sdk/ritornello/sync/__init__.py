"""The client for programs without an event loop.

    with ritornello.sync.Client("http://127.0.0.1:7601") as client:
        client.new("ship", "1 Main Street", key="order-1", after=0)
        session = client.acquire("ship", wait=20)
        if session is not None:
            with session:
                session.append("; label printed")
                session.remove()

Threads can share clients and sessions.
"""

from ritornello.sync.app import App, FunctionWorker
from ritornello.sync.client import Client, Txn
from ritornello.sync.functions import Function, Run, Starter
from ritornello.sync.session import Session
from ritornello.sync.steps import Step
from ritornello.sync.worker import Handle, Handler, Middleware, Worker

__all__ = [
    "App",
    "Client",
    "Function",
    "FunctionWorker",
    "Handle",
    "Handler",
    "Middleware",
    "Run",
    "Session",
    "Starter",
    "Step",
    "Txn",
    "Worker",
]
