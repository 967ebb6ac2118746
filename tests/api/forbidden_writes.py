"""Only mypy reads this. If a line is no error any more, it reports the unused comment."""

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
