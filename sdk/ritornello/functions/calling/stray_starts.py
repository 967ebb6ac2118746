"""Refuses writes that would escape their surroundings: a test, or a database transaction."""

from ritornello.common.warning_classes import UsageWarning
from ritornello.functions.backend.access import AppBackend
from ritornello.functions.definition import Definition
from ritornello.functions.execution.operations import calling_line
from ritornello.functions.job_definition import JobDefinition
from ritornello.functions.log import kit_urls, test_urls, warn_once


def check_start(backend: AppBackend, definition: JobDefinition) -> None:
    """Call this before a job without a parent is started."""
    _check_cluster(backend, f"starts {definition.name} at")
    is_task = isinstance(definition, Definition) and definition.for_run is not None
    if not is_task:  # a task chooses its outbox itself
        backend.refuse_in_transaction(
            f"a {definition.noun} of {definition.name}", f"start_on_commit({definition.name}, ...)"
        )


def check_write(backend: AppBackend) -> None:
    """Call this before any other write of an app."""
    _check_cluster(backend, "writes to")
    backend.refuse_in_transaction("this change", "transaction.on_commit(...)")


def _check_cluster(backend: AppBackend, action: str) -> None:
    if backend.test_environment is not None:
        return
    is_beside_fixture = bool(test_urls) and not {*backend.addresses.split(",")} <= kit_urls
    if not is_beside_fixture and not backend.is_real_in_test():
        return

    text = (
        f"this test {action} {backend.addresses}, which is not its own server. Move the call into "
        "`with ritornello_server.run(app):`, or `async with`"
    )
    if is_beside_fixture:
        raise RuntimeError(text)
    # Without the fixture, a test may mean that cluster. The warning is not logged, so has no code.
    warn_once(text, text, *calling_line(), is_test=True, kind=UsageWarning, code="")
