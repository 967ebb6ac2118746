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

from ritornello.app.sync_app import App, FunctionWorker
from ritornello.app.sync_typed_handler import TypedBatchHandler, TypedHandler
from ritornello.functions.calling.sync_functions import Function, Job, Run, Starter
from ritornello.functions.sync_steps import Step
from ritornello.sessions.sync_client import Client, Txn
from ritornello.sessions.sync_session import Session
from ritornello.workers.sync_worker import Handle, Handler, Middleware, Worker

__all__ = [
    "App",
    "Client",
    "Function",
    "FunctionWorker",
    "Handle",
    "Handler",
    "Job",
    "Middleware",
    "Run",
    "Session",
    "Starter",
    "Step",
    "Txn",
    "TypedBatchHandler",
    "TypedHandler",
    "Worker",
]
