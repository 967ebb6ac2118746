"""The levels of a cluster that matter to clients: see "Levels" in docs/compatibility.md."""

from ritornello.transport.frames import Message

FIRST_LEVEL = 1
FUNCTIONS_LEVEL = 3
LINKS_LEVEL = 6  # the first level at which workers may write a run's marker of format 6
DECLARATIONS_LEVEL = 7
MARKERS_LEVEL = 8  # the first level at which workers may write a run's markers of format 9
INBOXES_LEVEL = 12  # the first level at which a verdict can have `handled`
VERDICTS_LEVEL = 13  # the first level at which the verdict of a run can have `handled`
HAND_BACKS_LEVEL = 14  # the first level at which a hand-back can undo a delivery
NEWEST_LEVEL = 14


def level_in(hello: Message) -> int:
    """The cluster's level. Older servers do not send it, so their features give a lower bound."""
    if hello.level:
        return hello.level
    if "links" in hello.knows:
        return LINKS_LEVEL
    return FUNCTIONS_LEVEL if "functions" in hello.knows else FIRST_LEVEL
