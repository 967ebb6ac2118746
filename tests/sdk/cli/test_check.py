"""`ritornello check`: can the changed code continue the runs that the old code began?"""

import asyncio
import gc
import re
import time
from pathlib import Path
from textwrap import indent

import msgspec
import pytest

import ritornello.sync
from ritornello.functions import replay_check
from ritornello.sync import Client
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import in_a_thread, server
from tests.sdk.cli.commands import Result, Shell
from tests.sdk.cli.outcomes import refusal
from tests.sdk.functions.working import in_a_task, in_background
from tests.support.waiting import until_sync

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("_in_tmp_path")]


PROGRAM = """
import asyncio, time
from dataclasses import dataclass
from pathlib import Path
import ritornello

app = ritornello.App()

async def pack(order: int) -> str:
    return f"box {{order}}"

async def weigh(order: int) -> int:
    return 3

async def sleep(seconds: float) -> None:
    await asyncio.sleep(seconds)

async def write(order: int) -> None:
    Path("written").touch()

@app.function(name="{name}")
async def order(number: int) -> None:
{body}
"""

EARLIER = """
await app.step(pack, number)
await app.step(weigh, number)
await app.receive("paid")
"""


SLOW = "the code between its steps took longer than 3 s"


class Shop:
    """A function in two versions: runs start with the old one, and the new one is checked."""

    def __init__(self, shell: Shell, client: Client, theme: int, *, is_sync: bool) -> None:
        self.name = f"order_{theme}"
        self._shell, self._client, self._is_sync = shell, client, is_sync

    def source(self, body: str, program: str = PROGRAM) -> str:
        text = program.format(name=self.name, body=indent(body, "    "))
        if self._is_sync:
            for before, after in (
                ("asyncio.", "time."),
                ("async ", ""),
                ("await ", ""),
                (".App", ".sync.App"),
            ):
                text = text.replace(before, after)
            text = text.replace("import ritornello\n", "import ritornello.sync\n")
        return text

    def begin_runs(self, body: str = EARLIER, count: int = 1) -> None:
        """Start runs of the old version, and execute them until each waits for a message."""
        names = {"__name__": "__main__"}
        exec(compile(self.source(body), "<earlier>", "exec"), names)  # noqa: S102 - our own code
        app = names["app"]
        app._join((self._shell.url,), None, None)
        for number in range(1, count + 1):
            self.start(number)
        if self._is_sync:
            with in_background(app.worker()):
                until_sync(self._is_idle)
            return

        async def work() -> None:
            async with in_a_task(app.worker()):
                await asyncio.to_thread(until_sync, self._is_idle)

        asyncio.run(work())

    def _is_idle(self) -> bool:
        theme = self._client.theme(self.name)
        return not (theme.ready or theme.active)

    def start(self, number: object) -> None:
        call = msgspec.json.encode({"function": self.name, "args": [number]})
        self._client.new(self.name, call, key=f"order-{number}", after=0)

    def change_to(self, body: str, program: str = PROGRAM) -> None:
        Path(f"{self.name}.py").write_text(self.source(body, program))

    def check(self, *options: object) -> Result:
        """Check only the runs of this function, since the cluster has runs of other tests."""
        return self._shell("check", self.name, "--function", self.name, *options)


@pytest.fixture(params=[False, True], ids=["tasks", "threads"])
def shop(request: pytest.FixtureRequest, shell: Shell, client: Client, theme: int) -> Shop:
    return Shop(shell, client, theme, is_sync=request.param)


def test_runs_are_replayed_up_to_the_first_new_step(shop: Shop, client: Client) -> None:
    shop.begin_runs(count=3)
    before = client.get((shop.name, "order-1"))
    shop.change_to(
        "box = await app.step(pack, number)\n"
        "assert box == f'box {number}'\n"
        "print('this is for people')\n"
        "await app.step(weigh, number)\n"
        "await app.receive('paid')\n"
        "await app.step.options(name='write')(write, number)\n"
        "raise OSError"
    )
    result = shop.check()
    assert (result.status, result.out) == (0, f"{shop.name}: 3 open runs, 3 go on\n")
    assert result.errors == 3 * "this is for people\n"
    assert not Path("written").exists()
    assert client.get((shop.name, "order-1")) == before


@pytest.mark.parametrize(
    ("today", "why"),
    [
        (
            "await app.step(weigh, number)",
            "operation 1 was the step pack, and is now the step weigh",
        ),
        (
            "await app.step(pack, number)\nawait app.receive('paid')",
            "operation 2 was the step weigh, and is now the message paid",
        ),
        (
            "async def pack(order: int) -> int: ...\nawait app.step(pack, number)",
            "the result of the step pack: Expected `int`, got `str`",
        ),
        ("return", "operation 1 was the step pack, and is missing now"),
    ],
    ids=["step", "message", "answer", "return"],
)
def test_a_run_that_does_not_fit_fails_the_check(shop: Shop, today: str, why: str) -> None:
    shop.begin_runs(count=2)
    shop.change_to(today)
    result = shop.check()
    summary, problem = result.out.splitlines()
    assert result.status == 1
    assert summary == f"{shop.name}: 2 open runs, 2 do not"
    assert re.match(rf"  order-\d and 1 more  {why}", problem)


def test_a_new_named_step_hides_what_comes_after_it(shop: Shop) -> None:
    shop.begin_runs()
    shop.change_to(
        "await app.step.options(name='write')(write, number)\nawait app.step(weigh, number)"
    )
    assert shop.check().out.splitlines() == [
        f"{shop.name}: 1 open run, 1 unknown",
        "  order-1  unknown: a new step with a name comes before operations that are recorded",
    ]
    assert not Path("written").exists()


def test_a_next_step_with_an_unsupported_result_type_fails_the_check(shop: Shop) -> None:
    shop.start(1)
    shop.change_to("async def scan(order: int) -> Path: ...\nawait app.step(scan, number)")
    result = shop.check()
    assert result.status == 1
    assert "  order-1  the step scan was not done: the result of the step scan could" in result.out


def test_arguments_of_the_wrong_type_fail_the_check(shop: Shop) -> None:
    shop.start(1)
    shop.start("two")
    shop.change_to("await app.step(pack, number)")
    result = shop.check()
    assert result.status == 1
    assert result.out == (
        f"{shop.name}: 2 open runs, 1 goes on, 1 does not\n"
        f"  order-two  {shop.name}: argument number: Expected `int`, got `str`\n"
    )


@pytest.mark.parametrize(
    ("today", "why"),
    [
        ("raise OSError('no such\\x1b file')", "OSError: no such\N{REPLACEMENT CHARACTER} file"),
        ("time.sleep(100)", SLOW),
        ("while True: pass", SLOW),
        ("await sleep(0.9)", SLOW),
    ],
    ids=["error", "blocked", "busy", "waiting"],
)
def test_code_between_steps_that_fails_or_hangs_does_not_fail_the_check(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, today: str, why: str
) -> None:
    monkeypatch.setattr(replay_check, "_LIMIT_S", 0.2)
    shop.start(1)
    shop.start(2)
    shop.change_to(f"if number == 1:\n    {today}\nawait app.step(pack, number)")
    gc.disable()  # otherwise, the alarm can interrupt the finalizers of other tests
    try:
        result = shop.check()
    finally:
        gc.enable()
    assert result.status == 0
    assert result.out == (
        f"{shop.name}: 2 open runs, 1 goes on, 1 unknown\n  order-1  unknown: {why}\n"
    )


def test_a_run_that_a_worker_holds_does_not_fail_the_check(shop: Shop, client: Client) -> None:
    shop.begin_runs()
    shop.change_to("await app.step(weigh, number)")
    with client.take((shop.name, "order-1")) as session:
        result = shop.check()
        session.store()
    assert result.status == 0
    assert "  order-1  unknown: it is running, and its worker may still finish it: " in result.out


def test_parked_runs_are_reported_separately(shop: Shop, client: Client) -> None:
    shop.begin_runs(count=2)
    with client.take((shop.name, "order-1")) as session:
        session.park("the address is wrong")
    shop.change_to("await app.step(weigh, number)")
    result = shop.check()
    open_, _, parked, _ = result.out.splitlines()
    assert result.status == 1
    assert open_ == f"{shop.name}: 1 open run, 1 does not"
    assert parked == f"{shop.name}: 1 parked run, 1 does not"


def test_only_the_newest_runs_are_checked(shop: Shop) -> None:
    for number in range(5):
        shop.start(number)
        time.sleep(0.002)
    shop.change_to("assert number in {3, 4}\nawait app.step(pack, number)")
    result = shop.check("--most", 2)
    assert result.out == (
        f"{shop.name}: 2 open runs, 2 go on\n  3 older runs were not checked: see --most\n"
    )


def test_among_runs_of_the_same_time_a_longer_id_is_newer(shell, ritornello_server, theme):
    ritornello_server.clock.freeze()
    shell.url = ritornello_server.url
    with ritornello_server.sync_client() as client:
        shop = Shop(shell, client, theme, is_sync=True)
        for number in range(17):
            shop.start(number)
    shop.change_to("assert number == 16")
    assert "1 open run, 1 goes on" in shop.check("--most", 1).out


def test_a_removed_schedule_fails_the_check_only_with_work(shell, ritornello_server, theme):
    shell.url = ritornello_server.url
    earlier = ritornello.sync.App(shell.url)
    earlier.function(name="report", cron="0 0 29 2 *")(lambda: None)
    with ritornello_server.sync_client() as client:
        with earlier.working():
            until_sync(lambda: client.theme("report").stored)
        shop = Shop(shell, client, theme, is_sync=True)
        shop.change_to("pass")
        result = shell("check", shop.name)
        assert result.status == 0
        assert "so its schedule ends" in result.out

        client.append(("report", "schedule"), b"{}")  # the round has begun
        assert shell("check", shop.name).status == 1


def test_the_check_of_a_run_ends_at_a_pending_sleep_or_a_restart(shop: Shop) -> None:
    shop.begin_runs("await app.sleep('1h')")
    shop.start(2)
    shop.change_to("if number == 2:\n    app.restart(3)\nawait app.sleep('1h')\nraise OSError")
    assert shop.check().out == f"{shop.name}: 2 open runs, 2 go on\n"


def test_the_token_of_the_workers_is_enough_and_checks_only_its_themes(
    shop: Shop, shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, own = new_token(), new_token()
    tokens = entry(other) + entry(own, "workers", '["operate"]', f'themes = ["{shop.name}"]')
    shop.change_to("await app.step(pack, number)")
    monkeypatch.setenv("RITORNELLO_TOKEN", own)
    with in_a_thread(server(tmp_path, tokens=tokens)) as node:
        result = shell("check", shop.name, url=node.url)
        assert (result.status, result.out) == (0, f"{shop.name}: no open runs\n")
        with Client(node.url, token=other) as client:
            client.new(shop.name, f'{{"function": "{shop.name}", "args": [1]}}')
            client.new("of_another_app", '{"function": "of_another_app"}')
        result = shell("check", shop.name, url=node.url)
        assert (result.status, result.out) == (0, f"{shop.name}: 1 open run, 1 goes on\n")


def test_a_token_with_read_permission_is_enough(
    shop: Shop, shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writing, reading = new_token(), new_token()
    tokens = entry(writing) + entry(reading, "ci", '["read"]')
    with in_a_thread(server(tmp_path, tokens=tokens)) as node:
        with Client(node.url, token=writing) as client:
            client.new(shop.name, f'{{"function": "{shop.name}", "args": [1]}}', key="order-1")
            client.new("no_code", '{"function": "no_code"}', key="order-2")
            client.new("no_function", "some other session")
        shop.change_to("await app.step(pack, number)")
        monkeypatch.setenv("RITORNELLO_TOKEN", reading)
        result = shell("--json", "check", shop.name, url=node.url)
    assert result.status == 1
    own, parked, other, _ = result.jsons
    assert own == {
        "function": shop.name,
        "is_parked": False,
        "runs": 1,
        "left_out": 0,
        "problems": [],
    }
    assert parked == {**own, "is_parked": True, "runs": 0}
    (problem,) = other["problems"]
    assert (other["function"], problem["key"]) == ("no_code", "order-2")
    assert problem["why"].startswith(f"{shop.name}:app has no such function")


def test_an_unknown_function_is_refused(shop: Shop, shell: Shell) -> None:
    shop.change_to("...")
    errors = refusal(shell, "check", shop.name, "--function", "ship")
    assert f"{shop.name}:app has no function ship; it has {shop.name}" in errors


def test_an_interrupted_replay_is_not_taken_for_changed_code(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay_check, "_LIMIT_S", 0.1)
    shop.begin_runs(count=2)
    shop.change_to(f"time.sleep(100){EARLIER}")
    result = shop.check()
    assert result.status == 0
    assert f"and 1 more  unknown: {SLOW}" in result.out


def test_all_runs_may_end_after_they_are_listed(
    shop: Shop, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.start(1)
    listed = list(client.list(shop.name))
    client.remove(listed[0].id)
    monkeypatch.setattr(Client, "list", lambda *_, **__: listed)
    shop.change_to(EARLIER)
    result = shop.check()
    assert (result.status, result.out) == (0, f"{shop.name}: no open runs\n")


def test_after_three_slow_runs_no_other_slow_run_is_tried(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay_check, "_LIMIT_S", 0.1)
    for number in range(9):
        shop.start(number)
    shop.change_to("while True: pass")
    result = shop.check()
    assert result.status == 0
    _, slow, untried = result.out.splitlines()
    assert " and 2 more  unknown: the code between its steps" in slow
    assert " and 5 more  unknown: not tried" in untried


def test_an_ignored_option_is_reported(
    shell: Shell, client: Client, theme: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = Shop(shell, client, theme, is_sync=False)
    shop.change_to(EARLIER, PROGRAM.replace("App()", f"App({shell.url!r})"))
    same = shop.check()
    words = "check", shop.name, "--function", shop.name
    monkeypatch.setenv("RITORNELLO_URL", f"{shell.url}/other")
    assert same.errors == shell(*words, url="").errors == ""
    for option in ("--folder=other", f"--url={shell.url}/other"):
        other = shell(option, *words, url="")
        assert (other.status, other.out) == (0, same.out)
        assert f"the app names {shell.url}, so --folder" in other.errors
