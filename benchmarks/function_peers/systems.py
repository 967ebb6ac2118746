"""The systems in the comparison, in the order of the tables."""

from benchmarks.function_peers.serve_queues import QUEUES
from benchmarks.function_peers.serve_restate import restate
from benchmarks.function_peers.serve_ritornello import ANYWHERE, AT_THE_LEADER, ritornello
from benchmarks.function_peers.serve_temporal import TEMPORAL

SYSTEMS = (
    ritornello("1 node", 1, AT_THE_LEADER),
    ritornello("3 nodes", 3, ANYWHERE),
    ritornello("3 nodes, at the leader", 3, AT_THE_LEADER)._replace(
        loads=("plain", "steps", "start")
    ),
    restate("1 node", 1),
    restate("3 nodes", 3),
    *TEMPORAL,
    *QUEUES,
)
