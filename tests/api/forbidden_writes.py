"""Only mypy reads this file. If it accepts one of these writes, it reports an unused ignore."""

from ritornello_api.node.gateway import Gateway


def write(gateway: Gateway) -> None:
    gateway.state.apply(1, b"")  # type: ignore[attr-defined]
    del gateway.state.workers[b""]  # type: ignore[attr-defined]
    gateway.state.functions[1].deciding.keep_ms = 0  # type: ignore[misc]
    if (session := gateway.open_session(1)) is not None:
        session.epoch = 0  # type: ignore[misc]
        session.chunks.append(b"")  # type: ignore[attr-defined]
        session.theme.counts[0] = 0  # type: ignore[index]
        session.theme.policy.max_active = 0  # type: ignore[misc]
