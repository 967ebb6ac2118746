"""Sessions that keep failing are a warning, and each theme counts its failures."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from ritornello_api.warnings import warning_list
from tests.api.http.client import Client, client, token_holders
from tests.api.in_memory import in_memory
from tests.api.servers import running, server, three_nodes
from tests.api.telemetry.scrapes import parsed
from tests.api.telemetry.work import FAIL, attempt, session_after
from tests.api.warnings.listing import eventually, quick  # noqa: F401 - a fixture
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
async def http() -> AsyncIterator[Client]:
    async with in_memory() as node, client(node) as caller:
        yield caller


async def failing(http: Client) -> dict[str, str]:
    """The example session of each theme with the warning."""
    warnings = (await http.get("/v1/cluster")).json["warnings"]
    return {one["theme"]: one["session"] for one in warnings if one["code"] == "sessions_failing"}


@pytest.mark.parametrize("end", ["store", "finish", "park", "reset_failures", "remove"])
async def test_five_failures_in_a_row_are_a_warning_until_they_end(http: Client, end: str) -> None:
    session = await session_after(http, [FAIL] * 4 + ["store?cause=shutdown"])
    assert await failing(http) == {}
    await attempt(http, session, FAIL)
    (warning,) = (await http.get("/v1/cluster")).json["warnings"]
    assert warning["text"].startswith(
        f"Sessions of mail keep failing, such as session {session}: no"
    )
    assert "\n" not in warning["text"]
    assert (await http.get("/readyz")).status == 200

    path = f"/v1/sessions/{session}"
    epoch = (await http.post(f"{path}/acquire")).json["epoch"]
    assert await failing(http) == {"mail": session}, "a retry has not succeeded yet"
    if end == "remove":
        await http.delete(path, epoch=epoch)
    else:
        await http.post(f"{path}/{end}" + ("?keep=60" if end == "finish" else ""), epoch=epoch)
    assert await failing(http) == {}


async def test_a_theme_with_max_attempts_is_not_told_to_set_it(http: Client) -> None:
    await session_after(http, [FAIL] * 5)
    assert b"max_attempts=20" in (await http.get("/v1/cluster")).body
    await http.patch("/v1/themes/mail/policy", json={"max_attempts": 8})
    body = (await http.get("/v1/cluster")).body
    assert b"parked after 8 failures" in body
    assert b"max_attempts=20" not in body


async def test_the_log_omits_the_errors_of_sessions_and_schedules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", warning_list.__name__)
    monkeypatch.setattr(warning_list, "_QUIET_MS", 100)
    async with server(tmp_path) as node, client(node) as http:
        await until(lambda: node.front.activity.is_counting)
        session = await session_after(http, ["store?cause=failed&reason=anna:%20unknown"] * 5)
        call = b'{"function": "report", "at": 5, "failing": "anna: unknown"}'
        await http.post("/v1/themes/report/sessions?key=schedule&repeat_after=600", call)
        await until(lambda: "report is failing" in caplog.text and "keep failing" in caplog.text)
        await attempt(http, session, "store")
        await until(lambda: "no longer: Sessions of mail" in caplog.text)
    assert "anna" not in caplog.text


async def test_polling_is_no_failure_and_all_failures_are_counted(http: Client) -> None:
    await session_after(http, ["store"] * 6, "poll")
    flaky = await session_after(http, [FAIL, "store"] * 5 + [FAIL])
    assert await failing(http) == {}

    await http.delete(f"/v1/sessions/{flaky}")
    metrics = parsed((await http.get("/metrics")).body.decode())
    assert metrics.value("theme_failed_attempts_total", theme="mail") == 6
    assert metrics.value("theme_failed_attempts_total", theme="poll") == 0


async def test_an_unparked_session_starts_from_no_failures(http: Client) -> None:
    await http.patch("/v1/themes/mail/policy", json={"max_attempts": 6})
    session = await session_after(http, [FAIL] * 6)
    assert (await http.post(f"/v1/sessions/{session}/unpark")).status == 200
    await attempt(http, session, FAIL)
    assert await failing(http) == {}


async def test_the_warning_lasts_while_one_of_many_sessions_still_fails(http: Client) -> None:
    sooner = [f"{FAIL}&repeat_after=10"] * 5
    recovering = [await session_after(http, sooner) for _ in range(10)]
    last = await session_after(http, [f"{FAIL}&repeat_after=3600"] * 5)
    recovering += [await session_after(http, sooner) for _ in range(10)]
    for session in recovering:
        await attempt(http, session, "store")
    assert await failing(http) == {"mail": last}


async def test_only_functions_that_never_give_up_get_the_warning(http: Client) -> None:
    functions = {
        name: {"parameters": [], "attempts": attempts, "keep_ms": 0}
        for name, attempts in (("limited", 20), ("endless", None))
    }
    await http.put("/v1/workers/a", json={"functions": functions})
    runs = {name: await session_after(http, [FAIL] * 5, name) for name in functions}
    assert await failing(http) == {"endless": runs["endless"]}


async def test_a_token_sees_only_the_failures_of_its_themes(tmp_path: Path) -> None:
    async with token_holders(tmp_path, a="admin", b='read ["mail"]') as (node, admin, limited):
        await until(lambda: node.front.activity.is_counting)
        sessions = {name: await session_after(admin, [FAIL] * 5, name) for name in ("mail", "pay")}
        assert await failing(admin) == sessions
        assert await failing(limited) == {"mail": sessions["mail"]}


async def test_a_restarted_node_gets_an_example_from_its_peers(tmp_path: Path) -> None:
    settings = three_nodes(tmp_path)
    async with running(settings) as nodes, client(nodes[0]) as first, client(nodes[2]) as third:
        await until(lambda: all(node.front.activity.is_counting for node in nodes))
        expected = {"mail": await session_after(first, [FAIL] * 5)}
        await eventually(lambda: failing(third), expected)
        await nodes[2].leave()
        async with running(settings[2:]) as (restarted,), client(restarted) as caller:
            await eventually(lambda: failing(caller), expected)


async def test_a_list_tells_failed_sessions_from_scheduled_ones(http: Client) -> None:
    later = "store?cause=shutdown&reason=it+continues+later:+429&repeat_after=60"
    failed = [
        await session_after(http, verdicts)
        for verdicts in ([FAIL], [FAIL, "store?cause=shutdown"], [later, FAIL], [FAIL, "touch"])
    ]
    others = [
        await session_after(http, verdicts)
        for verdicts in ([], ["store"], [later], [FAIL, later], [FAIL, "store"], [FAIL, "park"])
    ]
    await http.patch("/v1/themes/mail/policy", json={"max_attempts": 1})
    failed.append(await session_after(http, [FAIL]))
    others.append(await session_after(http, [FAIL]))
    await http.post(f"/v1/sessions/{others[-1]}/unpark")

    for path in ("/v1/sessions", "/v1/themes/mail/sessions"):
        for flag, expected in (("true", failed), ("false", others)):
            page = (await http.get(f"{path}?failed={flag}")).json
            assert [one["id"] for one in page["sessions"]] == expected
    assert "write true or false" in (await http.get("/v1/sessions?failed=maybe")).json["detail"]
