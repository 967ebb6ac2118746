"""Ships orders with a durable function. The chart's README runs this app on Kubernetes."""

import time

import ritornello.sync

app = ritornello.sync.App()  # the chart sets the cluster's address and the token


def print_label(address: str) -> str:
    return f"label for {address}"


def pack(items: int) -> None:
    time.sleep(0.1 * items)


@app.function
def ship(address: str, items: int = 1, days: int = 0) -> str:
    label = app.step(print_label, address)
    if days:
        app.sleep(f"{days}d")  # needs no worker meanwhile
    app.step(pack, items)
    return label
