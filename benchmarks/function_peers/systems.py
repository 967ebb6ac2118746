"""The systems in the comparison, in the order of the tables."""

from benchmarks.function_peers.serve_queues import QUEUES
from benchmarks.function_peers.serve_restate import restate
from benchmarks.function_peers.serve_ritornello import ANYWHERE, ritornello
from benchmarks.function_peers.serve_temporal import TEMPORAL

_RATES = ("plain", "steps", "plain-64", "steps-64")

SYSTEMS = (
    ritornello("1 node", 1),
    ritornello("3 nodes", 3),
    ritornello("3 nodes, one address", 3, ANYWHERE)._replace(loads=(*_RATES, "start", "message")),
    restate("1 node", 1),
    restate("3 nodes", 3),
    restate("3 nodes, no limit", 3, limits_runs=False)._replace(loads=(*_RATES, "fan-out")),
    *TEMPORAL,
    *QUEUES,
)
