"""At the start of a worker: logs each `keep` or `every` that is longer than the cluster allows."""

from concurrent.futures import Future
from math import inf

from ritornello.functions.definition import Definition, time_text
from ritornello.functions.log import log
from ritornello.sessions.client import Client
from ritornello.sessions.rest_calls import LIMITS, Limits

_TIMEOUT_S = 60.0


def log_long_times(client: Client, definitions: list[Definition]) -> None:
    """Log times that the cluster would refuse only at the end of a run."""

    def on_answer(answer: Future[Limits]) -> None:
        if answer.cancelled() or answer.exception() is not None:
            return  # nothing is hidden: the errors of the runs will name the cause

        allowed_s = answer.result().limits.get("repeat_after_ms", inf) / 1000
        for definition in definitions:
            schedule = definition.newest.schedule
            times_s = {
                "keep": definition.newest.keep_s,
                "every": schedule.every_s if schedule else 0,
            }
            for name, time_s in times_s.items():
                if time_s > allowed_s:
                    log.error(
                        '%s has %s="%s", but the cluster allows only %s, so its runs cannot end: '
                        "shorten the time, or raise the cluster's limit repeat_after_ms",
                        definition.name,
                        name,
                        time_text(time_s),
                        time_text(allowed_s),
                        extra={"code": "duration_over_limit"},
                    )

    client._core.rest(LIMITS, Limits, _TIMEOUT_S).add_done_callback(on_answer)
