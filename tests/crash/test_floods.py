"""A flood from many connections gets responses, and the leader stays."""

from pathlib import Path

import pytest

from benchmarks.pauses_floods import NEW, Flood

# A busy machine can hold up any node, so followers are patient, and requests do not time out.
PATIENT = (
    *("--consensus-election-timeout-min-ms", "2500"),
    *("--consensus-election-timeout-max-ms", "3000"),
    *("--consensus-quorum-timeout-ms", "3000"),
    *("--consensus-disk-timeout-ms", "60000"),
    *("--node-timeout-ms", "120000"),
    *("--http-request-timeout-ms", "120000"),
)
# So the test also limits each turn, in CPU time, which load does not lengthen. Turns take a fifth
# of this, and the default election timeout is twice as long.
PAUSE_MAX_S = 0.25


async def terms_of(flood: Flood) -> list[int]:
    terms = []
    for url in flood.cluster.urls:
        async with flood.http.get(f"{url}/v1/cluster") as response:
            terms.append((await response.json())["term"])
    return terms


@pytest.mark.live
@pytest.mark.parametrize("target", ["leader", pytest.param("follower", marks=pytest.mark.long)])
async def test_a_flood_does_not_replace_the_leader(directory: Path, target: str) -> None:
    flood = Flood(directory, scale=1.0, node_count=3, arguments=PATIENT)
    async with flood.running():
        if target == "follower":
            flood.use_follower()
        sockets = await flood.connect(200)
        terms = await terms_of(flood)
        flood.begin()
        await flood.ask(sockets, [NEW] * 500)

        assert flood.outcomes.total() == 200 * 500
        assert flood.outcomes.keys() <= {"ok", "overloaded"}
        assert await terms_of(flood) == terms
        assert 0 < flood.longest_s < PAUSE_MAX_S
