"""The levels up to `SERVED_LEVEL`, each with the rules that began there.

No node serves a lower level. But old logs are replayed by the rules of their level, because other
rules would give other results than the clients got. Only this package may depend on them.
"""

from typing import Final

FUNCTIONS_LEVEL: Final = 3  # adds messages, results and names of themes
# Adds groups, paces and more to clusters that lack them: see `Tables.level`.
LIMITS_LEVEL: Final = 4
DEFAULTS_LEVEL: Final = 5  # adds defaults of policies and pauses of groups
LINKS_LEVEL: Final = 6  # adds links, published values, times of messages, and `in_order`
DECLARATIONS_LEVEL: Final = 7  # adds workers, their declarations, and the history
MARKERS_LEVEL: Final = 8  # adds `SetValues`; workers may write markers of format 9 of runs
TURNS_LEVEL: Final = 9  # adds `take_turns`, `keep_parked_ms`, `Erase` and `History.MINIMAL`
RESULTS_LEVEL: Final = 10  # adds `ShortenKeep`, smaller sizes of results, and room for open runs
SIGNED_LEVEL: Final = 11  # adds `Signed`
RANDOM_IDS_LEVEL: Final = 11  # the session ids of a new cluster begin at random
INBOXES_LEVEL: Final = 12  # adds `Handled`; a verdict covers only the messages that its holder got
INTERRUPTIONS_LEVEL: Final = 12  # an interrupted session keeps its place in the queue
DENSE_LEVEL: Final = 12  # small results count as less again: see `size_accounting`
VERDICTS_LEVEL: Final = 13  # only a verdict covers a message, also for runs: see `inboxes`
HEADROOM_LEVEL: Final = 13  # a full cluster drains: see `capacity` and `superseded`
TIES_LEVEL: Final = 13  # an interrupted session keeps its place despite a tie or a short lease
OVERFLOW_LEVEL: Final = 14  # verdicts cannot grow the state without bound: see `capacity`
HAND_BACKS_LEVEL: Final = 14  # a hand-back undoes a delivery: see `interruptions`
TRACEBACKS_LEVEL: Final = 14  # publishing a handler's traceback causes no event
