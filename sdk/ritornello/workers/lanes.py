"""Lanes: themes that have their own slots and connection in a worker.

Credit belongs to a connection, so a lane never holds sessions that it has no slot for. All lanes
share the worker's threads or event loop, its middleware and its end.
"""

from dataclasses import dataclass, field

from ritornello.transport.core import Intake


@dataclass(eq=False)
class Lane:
    """Themes that share `concurrency` slots."""

    themes: list[int]
    concurrency: int
    intake: Intake = field(init=False)  # once the worker runs
