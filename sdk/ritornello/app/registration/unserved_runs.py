"""At the start of a worker: logs the runs for which its app has no function."""

from concurrent.futures import Future

from ritornello.app.parts import AppParts
from ritornello.common.internal_themes import is_internal
from ritornello.functions.log import log
from ritornello.models import ThemePage
from ritornello.sessions import rest_calls
from ritornello.sessions.client import Client

_TIMEOUT_S = 60.0


def log_unserved_runs(client: Client, parts: AppParts) -> None:
    """Log runs for which this app has no function, since a function may have been renamed.

    Due runs without a worker are logged as a warning. Sleeping runs are logged as information,
    because they may belong to another app. The list of themes does not tell runs from plain
    sessions, so the texts mention handlers too.
    """
    own_themes = {definition.theme for definition in parts.work}

    def on_answer(answer: Future[ThemePage]) -> None:
        if answer.cancelled() or answer.exception() is not None:
            return  # the worker's token may not allow it to list themes
        unknown = [view for view in answer.result().themes if view.theme not in own_themes]
        others = [view for view in unknown if view.theme_name and not is_internal(view.theme_name)]

        due = [f"{view.theme_name} ({view.ready})" for view in others if view.lacks_worker]
        if not parts.definitions:
            if due:
                log.warning(
                    "no worker takes the due sessions of %s: start one",
                    ", ".join(due),
                    extra={"code": "no_workers"},
                )
            return

        asleep = [
            f"{view.theme_name} ({view.stored})"
            for view in others
            if view.stored and not view.ready and not view.active
        ]
        if asleep:
            log.info(
                "this app has no function for the sleeping runs of %s: another app must run them. "
                "A theme without a function needs a handler instead. "
                "If a function was renamed, keep its old name with function(name=...)",
                ", ".join(asleep),
            )

        if due:
            log.warning(
                "no worker takes the due runs of %s: start one. "
                "A theme without a function needs a handler instead. "
                "If a function was renamed, keep its old name with function(name=...)",
                ", ".join(due),
                extra={"code": "no_workers"},
            )

    client._core.rest(rest_calls.THEMES, ThemePage, _TIMEOUT_S).add_done_callback(on_answer)
