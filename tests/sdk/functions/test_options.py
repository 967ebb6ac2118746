"""Handlers, functions and steps share the names and the checks of their retry options."""

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

import ritornello
from ritornello.testing import LocalServer


async def work(_session: object) -> None: ...


def handler(app: ritornello.App, **options: Any) -> object:
    return app.handler("work", **options)(work)


def function(app: ritornello.App, **options: Any) -> object:
    return app.function(**options)(work)


def step(app: ritornello.App, **options: Any) -> object:
    return app.step.options(**options)


@pytest.mark.parametrize("define", [handler, function, step])
@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ({"attempts": 3}, "max_attempts=3"),
        ({"attempts": float("inf")}, "max_attempts=0"),
        ({"pause": 10}, 'repeat_ms="10s"'),
        ({"pause": "0.5"}, 'repeat_ms="0.5s"'),
        ({"attempts": 3, "pause": "5m"}, 'max_attempts=3, repeat_ms="5m"'),
    ],
)
def test_a_former_name_is_refused_with_its_replacement(
    define: Callable[..., object], options: dict[str, Any], fix: str
) -> None:
    with pytest.raises(TypeError, match=f": write {re.escape(fix)}$"):
        define(ritornello.App(), **options)


@pytest.mark.parametrize("define", [handler, function])
def test_the_former_names_of_long_times_are_refused(define: Callable[..., object]) -> None:
    with pytest.raises(TypeError, match='write repeat_cap_ms="60s", keep_parked_ms="30d"'):
        define(ritornello.App(), pause_max=60, keep_parked="30d")


@pytest.mark.parametrize("define", [handler, function, step])
@pytest.mark.parametrize("delay", [0.5, "10", True])
def test_a_delay_that_may_mean_seconds_is_refused(
    define: Callable[..., object], delay: object
) -> None:
    with pytest.raises(ValueError, match=r'milliseconds .* or a time such as "10s"'):
        define(ritornello.App(), repeat_ms=delay)


@pytest.mark.live
@pytest.mark.parametrize("define", [handler, function])
async def test_both_decorators_set_the_same_policy(
    define: Callable[..., object], ritornello_server: LocalServer
) -> None:
    app = ritornello.App()
    times = {"repeat_ms": 1500, "repeat_cap_ms": timedelta(minutes=1), "keep_parked_ms": "1h"}
    define(app, in_order=True, **times)
    async with ritornello_server.run(app), app.client() as client:
        policy = (await client.theme("work")).policy
        assert (policy.repeat_ms, policy.repeat_cap_ms) == (1500, 60_000)
        assert (policy.keep_parked_ms, policy.in_order) == (3_600_000, 1)

        changed = await client.set_policy("work", repeat_ms=timedelta(seconds=2), in_order=False)
        assert (changed.policy.repeat_ms, changed.policy.in_order) == (2000, 0)


@pytest.mark.live
async def test_a_step_with_0_attempts_has_no_limit(ritornello_server: LocalServer) -> None:
    app = ritornello.App()
    calls: list[None] = []

    def charge() -> int:
        calls.append(None)
        if len(calls) < 25:
            raise OSError
        return len(calls)

    @app.function(max_attempts=1)
    async def pay() -> int:
        return await app.step.options(max_attempts=0, repeat_ms=0)(charge)

    async with ritornello_server.run(app):
        assert await (await pay.start()).result() == 25
