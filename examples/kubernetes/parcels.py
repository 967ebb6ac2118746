"""Packs parcels with a session handler. The chart's README runs this app on Kubernetes.

A parcel's payload is its number of items. The handler appends a chunk for each packed item.
"""

import time

import ritornello.sync

app = ritornello.sync.App()  # the chart sets the cluster's address and the token


@app.handler("parcel", max_attempts=20)
def pack(session: ritornello.sync.Session, items: int) -> list[str]:
    packed = len(session.chunks) - 1
    for number in range(packed, items):
        time.sleep(0.1)  # the work
        # If this pod stops or dies, another one continues with the next item, in a new epoch.
        session.append(f"item {number + 1} packed in epoch {session.epoch}")
    return [chunk.decode() for chunk in session.chunks[1:]]
