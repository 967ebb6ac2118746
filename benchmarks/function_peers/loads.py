"""The loads of the comparison, and the forms of their results."""

from typing import NamedTuple

FEW, MANY = 10, 64


class Load(NamedTuple):
    name: str  # for `--loads`
    title: str  # for tables; `{}` stands for the size
    command: str  # a method of the starter
    at_a_time: int  # concurrent starts, and concurrent functions in each worker
    size: int = 0  # steps, children or samples

    @property
    def is_rate(self) -> bool:
        """Whether the result is a `Rate`. Otherwise it is a `Time`."""
        return self.command in {"plain", "stepped"}

    @property
    def heading(self) -> str:
        return self.title.format(f"{self.size:,}")


# Loads with the same `at_a_time` share servers and workers, so they are next to each other.
LOADS = (
    Load("plain", f"No steps, concurrency {FEW}", "plain", FEW),
    Load("steps", f"Three steps, concurrency {FEW}", "stepped", FEW),
    Load("start", "Start latency", "starts", FEW, 10),
    Load("message", "Message latency", "messages", FEW, 30),
    Load("long", "A run of {} steps", "long", FEW, 1_000),
    # A run of Ritornello holds 10,000 records, and its call and its wait need some of them.
    Load("wake-up", "Replay of {} steps", "wake_up", FEW, 9_990),
    Load("plain-64", f"No steps, concurrency {MANY}", "plain", MANY),
    Load("steps-64", f"Three steps, concurrency {MANY}", "stepped", MANY),
    Load("fan-out", "Fan-out of {} children", "fan_out", 200, 10_000),
)


class Cpu(NamedTuple):
    workers_s: float
    servers_s: float
    starter_s: float

    def __str__(self) -> str:
        return "workers {:.2f}, servers {:.2f}, starter {:.2f}".format(*self)


class Rate(NamedTuple):
    """The result of a load with many runs."""

    per_second: float
    cpu: Cpu  # for 1,000 runs
    repeated: int  # functions that ran more than once
    open_runs: float = 0.0  # the average number of functions in progress; 0 if not measured

    @property
    def figure(self) -> float:
        """Runs per second and core."""
        return 1000 / sum(self.cpu)

    def __str__(self) -> str:
        said = f"{self.figure:,.0f}/s per core, {self.per_second:,.0f}/s; CPU s/1,000: {self.cpu}"
        if self.open_runs:
            said += f"; open runs: {self.open_runs:.0f}"
        return f"{said}; repeated: {self.repeated}" if self.repeated else said


class Time(NamedTuple):
    """The result of a load with a single run at a time."""

    figure: float  # seconds
    cpu: Cpu | None = None  # None if the time is too short for the kernel's CPU clock

    def __str__(self) -> str:
        said = f"{self.figure * 1000:,.1f} ms"
        return f"{said}; CPU s: {self.cpu}" if self.cpu else said


class Unfinished(NamedTuple):
    """The system did not finish the load in time."""

    reason: str

    def __str__(self) -> str:
        return self.reason


Result = Rate | Time | Unfinished
