"""Lists show the calls of runs, and find runs by an argument."""

import json
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.api.http.client import Client, token_holders
from tests.api.runs.calls import START, declaration, declare, listed

pytestmark = pytest.mark.live

SEALED = "ritornello:sealed:0123abcd:" + "A" * 44
LARGE = "ritornello:large:sha256:" + "0" * 64
TASK = {"task": "shop.mails.welcome", "args": [541], "kwargs": {"lang": "de"}, "queue": "default"}
BOTH = pytest.mark.parametrize("ended", ["false", "true"])


async def add(http: Client, ended: str, args: Any, function: str = "invoice", **more: str) -> None:
    """Add a run with a call as other programs write it: with spaces and escapes."""
    history = more.pop("history", "keep")
    await declare(http, function, declaration(), function)
    await http.ask("PATCH", f"/v1/themes/{function}/policy", json={"history": history})
    data = json.dumps({"function": function, "args": args}).encode()
    query = "&".join(f"{name}={value}" for name, value in more.items())
    run = (await http.post(f"/v1/themes/{function}/sessions?repeat_after=0&{query}", data)).json[
        "id"
    ]
    if ended == "true":
        epoch = (await http.post(f"/v1/sessions/{run}/acquire")).json["epoch"]
        await http.post(f"/v1/sessions/{run}/finish?keep=1h", b'"only-a-result"', epoch=epoch)


@BOTH
async def test_runs_are_found_by_a_whole_value_and_show_their_calls(
    http: Client, ended: str
) -> None:
    await add(http, ended, [541], group="anna")
    await add(http, ended, [{"order": ["541"], "to": "Köln"}])
    await add(http, ended, [5410, "x541"])
    await add(http, ended, [TASK], "tasks.default", group="shop.mails.welcome")
    await add(http, ended, ["x" * 40_000, 541])
    runs = (await http.get(f"/v1/runs?ended={ended}")).json["runs"]
    assert [one["call"] for one in runs] == [
        "invoice(…)",
        'shop.mails.welcome(541, lang="de")',
        'invoice(5410, "x541")',
        'invoice({"order": ["541"], "to": "Köln"})',
        "invoice(541)",
    ]
    for query, ids in {
        "541": "5 4 2 1",
        "541&function=tasks.default": "4",
        "541&group=anna": "1",
        "541&failed=true": "",
        quote(" Köln "): "2",
        "default": "",
        "invoice": "",
        "only-a-result": "",
    }.items():
        assert await listed(http, f"ended={ended}&argument={query}") == ids, query
    counts = (await http.get(f"/v1/run_counts?ended={ended}&argument=541")).json
    assert (counts["total"], "unsearched" in counts) == (4, False)
    for wrong in ("", "%20", "x" * 4097, "1&search=1"):
        assert (await http.get(f"/v1/runs?ended={ended}&argument={wrong}")).status == 400


@BOTH
async def test_a_number_with_an_exponent_is_found(http: Client, ended: str) -> None:
    await declare(http, "w", declaration("cents"))
    for number in (b"1e3", b"1e4", b"10E+2"):
        body = b'{"args":[%s]}' % number
        run = (await http.post(START, body, headers={"Content-Type": "application/json"})).json[
            "id"
        ]
        if ended == "true":
            await http.post(f"/v1/runs/{run}/cancel", json={"force": True})
    assert await listed(http, f"ended={ended}&argument=1000") == "3 1"


@BOTH
async def test_the_answer_counts_what_was_not_searched(http: Client, ended: str) -> None:
    for args in (SEALED, [541], SEALED, LARGE, [541], ["x" * 70_000, 541], [541]):
        await add(http, ended, args)
    await add(http, ended, [7], "quiet", history="summary")
    wanted = [("invoice", "large", 2), ("invoice", "sealed", 2)]
    wanted += [("quiet", "not_kept", 1)] * (ended == "true")
    query = f"ended={ended}&argument=541"
    for path in ("/v1/runs", "/v1/run_counts"):
        found = (await http.get(f"{path}?{query}")).json["unsearched"]
        assert [(one["function"], one["reason"], one["count"]) for one in found] == wanted
        assert {"until_ms" in one for one in found} == {ended == "true"}
    count, cursor = 0, ""
    while cursor is not None:  # each run counts on one page
        page = (await http.get(f"/v1/runs?{query}&limit=1{cursor}")).json
        count += sum(one["count"] for one in page.get("unsearched", ()))
        cursor = page["cursor"] and f"&cursor={page['cursor']}"
    assert count == sum(one[2] for one in wanted)
    assert "unsearched" not in (await http.get(f"/v1/runs?{query}&group=anna")).json


async def test_no_action_takes_an_argument(http: Client) -> None:
    await add(http, "true", [7])
    for action in ("erase", "cancel", "start_again"):
        body = {"action": action, "dry_run": True}
        answer = await http.post("/v1/run_actions?function=invoice&argument=541", json=body)
        assert (answer.status, "by its id" in answer.json["detail"]) == (400, True)


async def test_a_token_searches_only_its_functions(tmp_path: Path) -> None:
    # A token for so many themes is not a part of the history's query.
    tokens = {"all": "admin", "other": 'read ["bill", "1-300"]'}
    async with token_holders(tmp_path, **tokens) as (_, admin, stranger):
        for ended in ("false", "true"):
            for function in ("invoice", "bill"):
                await add(admin, ended, [541], function)
                await add(admin, ended, SEALED, function)
            page = (await stranger.get(f"/v1/runs?ended={ended}&argument=541")).json
            assert [one["function"] for one in page["runs"] + page["unsearched"]] == ["bill"] * 2
