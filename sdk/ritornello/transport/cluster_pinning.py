"""Keeps a client with one cluster, even if its addresses lead to several.

No cluster is better than another: the copy in a drill descends from the real cluster, just as a
recovered one does. So a new client refuses to choose between two. If a second one appears later,
the client stays with the first, for as long as that one serves it.
"""

from ritornello import limits
from ritornello.common import clock
from ritornello.common.log import Log
from ritornello.errors import RitornelloError
from ritornello.runs.lines import one_line

_log = Log("ritornello")


class PinnedCluster:
    """The cluster that all connections of one client use. An unknown id is empty."""

    def __init__(self) -> None:
        self.cluster = ""
        self.is_checked = False  # whether the addresses have once answered for only one cluster
        self._served_s = 0.0  # when the client last had a connection to that cluster
        self._may_leave = False
        self._cluster_by_url: dict[str, str] = {}
        self._recent_answers: dict[str, str] = {}  # since an address last changed its cluster
        self._warned_of: set[str] = set()

    def learn(self, url: str, cluster: str) -> None:
        """Record for which cluster an address has answered. Warn once if the addresses differ."""
        if cluster:
            # After a restore at the same addresses, the earlier answers of all are outdated.
            if self._cluster_by_url.get(url, cluster) != cluster:
                self._recent_answers.clear()
            self._cluster_by_url[url] = self._recent_answers[url] = cluster

        clusters = set(self._recent_answers.values())
        if self.is_checked and len(clusters) > 1 and not clusters <= self._warned_of:
            self._warned_of |= clusters
            _log.warning("%s", self._describe_mix(), extra={"code": "clusters_mixed"})

    def forget_answers(self) -> None:
        self._recent_answers.clear()

    def check(self) -> None:
        """Raise `RitornelloError` if the addresses have answered for different clusters."""
        clusters = set(self._recent_answers.values())
        if len(clusters) > 1:
            raise RitornelloError(self._describe_mix())
        self.is_checked = self.is_checked or bool(clusters)

    def _describe_mix(self) -> str:
        places = one_line(", ".join(map(" for ".join, self._recent_answers.items())))
        return (
            f"the addresses belong to different clusters: {places}; work can run twice, so list "
            "the nodes of only one"
        )

    def admit(self, url: str, cluster: str) -> bool:
        """Whether to use a new connection. If so, its cluster becomes the client's."""
        self.learn(url, cluster)
        if self.excludes(url):
            return False
        self.cluster = cluster or self.cluster
        self.is_checked = True
        self.on_served(cluster)
        return True

    def on_served(self, cluster: str) -> None:
        """Record that a connection to this cluster was open until now."""
        if cluster == self.cluster:
            self._served_s = clock.now_s()
            self._may_leave = False

    def is_overdue(self) -> bool:
        """Whether the client has waited long enough for its cluster, and knows another one."""
        has_choice = {self.cluster} < set(self._cluster_by_url.values())
        return has_choice and clock.now_s() >= self._served_s + limits.STAY_S

    def on_unreachable(self) -> None:
        """Record that all addresses of the client's cluster have just failed."""
        self._may_leave = self.is_overdue()

    def includes(self, url: str) -> bool:
        """Whether an address has last answered for the client's cluster."""
        return self._cluster_by_url.get(url) == self.cluster

    def excludes(self, url: str) -> bool:
        """Whether an address leads to another cluster, and the client must not move there yet."""
        if url not in self._cluster_by_url or self.includes(url):
            return False
        # If no address is left, as after a data folder was deleted, there is nothing to wait for.
        has_address = self.cluster in self._cluster_by_url.values()
        return has_address and not self._may_leave
