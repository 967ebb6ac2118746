"""An acknowledgement and the delivery of the next message share a commit."""

import pytest

from tests.sdk.app.commits import Commits
from tests.sdk.celery.conftest import broker_url
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


def test_a_message_of_a_backlog_needs_one_commit(sync_node, make_app):
    app = make_app(broker_url(sync_node.url))
    with app.connection() as connection, connection.SimpleQueue("job") as queue:
        queue.consumer.qos(prefetch_count=1)
        for number in range(10):
            queue.put({"number": number})
        commits = Commits(sync_node)
        for _ in range(10):
            queue.get(timeout=60).ack()
        until_sync(lambda: commits.ended == 10)
    assert commits.count == 1 + 10
