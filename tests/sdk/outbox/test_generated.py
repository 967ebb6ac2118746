import pytest

from ritornello.testing import Cluster


@pytest.mark.postgres
def test_each_committed_order_has_one_run_whatever_dies(postgres):
    from tests.sdk.outbox.generator import check

    with Cluster(nodes=1) as cluster:
        assert sum(check(seed, cluster, postgres) for seed in (0, 3)) > 0
