"""What each verb does to a run in each state. All doors must give these answers."""

from dataclasses import dataclass, field
from typing import NamedTuple


class Shown(NamedTuple):
    """The status of a run."""

    phase: str
    failures: int = 0
    error: str = ""


class Then(NamedTuple):
    """The change is accepted. The run then does these `steps`, and comes to rest in this phase."""

    phase: str
    steps: tuple[str, ...] = ()


class Refused(NamedTuple):
    """The server's code for the error. Each door has its own way to say it."""

    code: str


@dataclass(frozen=True)
class Case:
    """`state` is one of `stage.STATES`. `unless` has the answers of the doors that differ."""

    state: str
    verb: str
    answer: Shown | Then | Refused | list[str]
    to: int | str | None = None  # where to rewind to
    unless: dict[str, Then | Refused] = field(default_factory=dict)

    def __str__(self) -> str:
        return "-".join(str(one) for one in (self.state, self.verb, self.to) if one is not None)


ERROR = "ConnectionError: the bank is closed"
BOTH, CHARGE = ("reserve", "charge"), ("charge",)
GONE, CANCELLED = Then("gone"), Then("cancelled")
REFUNDED = Then("cancelled", ("refund",))
NOT_FOUND, ENDED = Refused("run_not_found"), Refused("run_ended")
WRONG_PHASE, BAD_REQUEST = Refused("wrong_phase"), Refused("bad_request")

CASES = (
    Case("planned", "list", ["planned"]),
    Case("planned", "show", Shown("planned")),
    Case("planned", "steps", []),
    Case("planned", "unpark", WRONG_PHASE),
    Case("planned", "bring_forward", Then("returned", BOTH)),
    Case("planned", "rewind", BAD_REQUEST, to=1),
    Case("planned", "cancel", CANCELLED),
    Case("planned", "delete", WRONG_PHASE),
    Case("planned", "erase", GONE),
    Case("running", "list", ["running"]),
    Case("running", "show", Shown("running")),
    Case("running", "unpark", WRONG_PHASE),
    Case("running", "bring_forward", WRONG_PHASE),
    Case("running", "rewind", Then("returned", BOTH), to=0),
    Case("running", "cancel", REFUNDED),
    Case("running", "delete", WRONG_PHASE),
    Case("running", "erase", GONE),
    Case("sleeping", "show", Shown("sleeping")),
    Case("sleeping", "steps", [*BOTH, "sleep"]),
    Case("sleeping", "bring_forward", Then("returned")),
    Case("waiting", "list", ["waiting"]),
    Case("waiting", "show", Shown("waiting")),
    Case("waiting", "steps", [*BOTH, "paid"]),
    Case("waiting", "unpark", WRONG_PHASE),
    Case("waiting", "bring_forward", WRONG_PHASE),
    Case("waiting", "rewind", Then("waiting", CHARGE), to=1),
    Case("waiting", "rewind", Then("waiting", CHARGE), to="charge"),
    Case("waiting", "rewind", BAD_REQUEST, to="refund"),
    Case("waiting", "cancel", REFUNDED),
    Case("waiting", "delete", WRONG_PHASE),
    Case("racing", "bring_forward", Then("returned")),
    Case("returning", "cancel", Then("returned", ("refund",))),
    Case("failing", "show", Shown("failing", 1, ERROR)),
    Case("failing", "cancel", REFUNDED),
    Case("failing", "unpark", WRONG_PHASE),
    Case("failing", "bring_forward", Then("returned", CHARGE)),
    Case("parked", "list", ["parked"]),
    Case("parked", "show", Shown("parked", 1, ERROR)),
    Case("parked", "steps", ["reserve"]),
    Case("parked", "unpark", Then("returned", CHARGE)),
    Case("parked", "bring_forward", WRONG_PHASE),
    Case("parked", "rewind", Then("returned", BOTH), to=0),
    Case("parked", "cancel", REFUNDED),
    Case("parked", "delete", WRONG_PHASE),
    Case("parked", "erase", GONE),
    Case("returned", "list", ["returned"]),
    Case("returned", "show", Shown("returned")),
    Case("returned", "steps", [*BOTH]),
    Case("returned", "unpark", ENDED),
    Case("returned", "bring_forward", ENDED),
    Case("returned", "rewind", ENDED, to=0),
    Case("returned", "cancel", ENDED),
    Case("returned", "delete", GONE),
    Case("returned", "erase", GONE),
    Case("cancelled", "list", ["cancelled"]),
    Case("cancelled", "show", Shown("cancelled")),
    Case("cancelled", "steps", [*BOTH, "paid"]),
    Case("cancelled", "unpark", ENDED),
    Case("cancelled", "bring_forward", ENDED),
    # Programs rely on these errors from before the history, when a cancelled run was just gone.
    Case("cancelled", "rewind", ENDED, to=0, unless={"python": NOT_FOUND, "command": NOT_FOUND}),
    Case("cancelled", "cancel", ENDED, unless={"python": NOT_FOUND}),
    Case("cancelled", "delete", GONE),
    Case("cancelled", "erase", GONE),
    Case("gone", "list", []),
    Case("gone", "show", NOT_FOUND),
    Case("gone", "steps", NOT_FOUND),
    Case("gone", "unpark", NOT_FOUND),
    Case("gone", "bring_forward", NOT_FOUND),
    Case("gone", "rewind", NOT_FOUND, to=0),
    Case("gone", "cancel", NOT_FOUND),
    Case("gone", "delete", NOT_FOUND),
    Case("gone", "erase", NOT_FOUND),
    # The error of an earlier round is over.
    Case("restarted", "show", Shown("waiting")),
    # A user's reason for `Later` does not pass for the same words of a worker.
    Case("recovered", "show", Shown("returned", 3, ERROR)),
    Case("put_off", "bring_forward", Then("returned", CHARGE)),
)
