"""The classes of the client's Python warnings. `NoVerdictWarning` is beside the sessions."""


class DeterminismWarning(RuntimeWarning):
    """A durable function may behave differently in a replay, or not as its code suggests.

    It fails a test, unless a filter of pytest ignores it.
    """


class UsageWarning(UserWarning):
    """Code that uses durable functions probably has a mistake. It never fails a test."""


class NeverAwaitedWarning(RuntimeWarning):
    """The result of a call such as `client.acquire()` was never awaited or entered."""


class RealClusterWarning(RuntimeWarning):
    """A function in a test uses a cluster on another machine."""


class SlowTestWarning(RuntimeWarning):
    """A schedule has had so many rounds in one `advance` that it slows the test."""
