"""Where the guard warns, and that it never does more."""

import asyncio
import io
import re
import sqlite3
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from itertools import count
from uuid import uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest

import ritornello
from ritornello.functions.execution.guard import watching
from tests.sdk.cli.commands import Shell
from tests.sdk.functions.working import working

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]

checked = ritornello.App()


def define(app, **options):
    @app.function(**options)
    async def ship(pin=""):
        order = str(uuid4())
        await app.step(len, order)
        await app.receive("paid", timeout="1h")
        return order, pin

    return ship


async def test_a_worker_logs_once_and_each_run_has_the_warning(app, caplog, monkeypatch):
    monkeypatch.delenv("PYTEST_CURRENT_TEST")
    ship = define(app)
    async with working(app):
        for key in "ab":
            run = await ship.start(key=key)
            await ship.send(key, "paid")
            await run.result()
            assert [*(await run.status()).warnings] == caplog.messages
    assert caplog.messages == [
        (
            "the variable order of ship comes from uuid.uuid4, so a replay can give it another "
            "value. Use app.uuid(). If this does no harm, name the variable _order "
            f"({__file__}, line {define.__code__.co_firstlineno + 3})"
        )
    ]


async def test_a_worker_looks_at_20_calls_of_each_step_although_names_repeat(app):
    class Note:
        def save(self): ...

    class Invoice:
        def save(self):
            self.pk = 1

    def add(items, number):
        items += [number] * (number >= 20)

    @app.function
    async def bill():
        late, cart, invoice = [], [], Invoice()
        for number in range(21):
            await app.step(add, late, number)
            await app.step(lambda: None)
            await app.step(Note().save)
        await app.step(lambda: cart.append(1))
        await app.step(invoice.save)
        return late, cart, invoice.pk

    async with working(app):
        run = await bill.start()
        await run.result()
        warnings = (await run.status()).warnings
    assert [one.split("variable ")[1].split(".")[0] for one in warnings] == ["cart", "invoice"]


@pytest.mark.parametrize("loop", ["plain", "closure", "helper", "stream"])
async def test_a_loop_over_a_query_warns_also_after_20_calls(app, loop):
    unsent, failing = [], {"b"}

    def send(row):
        if row["to"] in failing:
            raise OSError(failing.pop())
        unsent.remove(row)

    async def query():
        for one in unsent.copy():
            yield one

    async def send_as(row, sender):
        await app.step(send, row)
        return sender

    @app.function(repeat_ms=10)
    async def mail():
        if loop == "plain":
            for row in unsent.copy():
                await app.step(send, row)
        elif loop == "closure":
            for _, row in enumerate(unsent.copy()):
                await app.step(lambda: send(row))  # noqa: B023
        elif loop == "helper":
            for row in unsent.copy():
                await send_as(row, "shop")
        else:
            async for row in query():
                await app.step(send, row)

    async with working(app):
        for names in (range(20), "abc"):
            unsent += [{"to": one} for one in names]
            run = await mail.start()
            await run.result()
        (warning,) = (await run.status()).warnings
    assert warning.startswith("the variable row of mail has another value")
    assert "may skip" in warning


async def test_a_worker_looks_at_20_tasks_and_at_each_wait_of_the_function(app):
    async def part(number):
        early = uuid4() if number == 19 else None
        late = uuid4() if number == 20 else None
        await app.sleep(0.001)
        return bool(early or late)

    @app.function
    async def ship():
        await asyncio.gather(*map(part, range(21)))
        order = str(uuid4())
        await app.sleep(0.001)
        return order

    async with working(app):
        run = await ship.start()
        await run.result()
        warnings = (await run.status()).warnings
    assert [text.split()[2] for text in warnings] == ["early", "order"]


async def test_in_a_task_a_replay_compares_only_plain_values(run_to_end, app, shown):
    numbers = count()

    async def part():
        seat = next(numbers)
        seats = [seat]
        await app.sleep("1h")
        return seat, seats

    @app.function
    async def book():
        await asyncio.create_task(part())

    await run_to_end(app, book)
    assert [str(warning.message).split()[2] for warning in shown] == ["seat"]
    assert shown[0].lineno == part.__code__.co_firstlineno + 1


async def test_a_test_looks_at_each_call_of_a_step(run_to_end, app, shown):
    def add(items, number):
        items += [number] * (number == 21)

    @app.function
    async def bill():
        late = []
        for number in range(22):
            await app.step(add, late, number)
        return len(late)

    await run_to_end(app, bill)
    assert "changes the variable late" in str(shown[0].message)


async def test_a_wrapped_lambda_fails_no_run(run_to_end, app):
    @app.function(max_attempts=1)
    async def price():
        return await app.step(cache(lambda: 7))

    assert await run_to_end(app, price) == 7


async def test_a_loop_may_change_its_items_or_name_its_steps(run_to_end, app, shown):
    names = ["a", "b"]

    @app.function
    async def mail():
        for row in [{"to": "a"}]:
            await app.step(row.update, sent=True)
            await app.sleep("1h")
        names.reverse()
        for name in names:
            await app.step.options(name=name)(len, name)
            await app.sleep("1h")

    await run_to_end(app, mail)
    assert not shown


async def test_a_refusal_in_a_thread_warns_because_nobody_may_read_it(ritornello_server, app):
    @app.sync.function
    def pooled():
        with ThreadPoolExecutor() as pool:
            pool.map(app.sync.step, [int])

    @app.function
    async def threaded():
        await asyncio.gather(asyncio.to_thread(lambda: app.step(int)), return_exceptions=True)

    async with ritornello_server.run(app):
        for function in (pooled.aio, threaded):
            run = await function.start()
            await run.result()
            (warning,) = (await run.status()).warnings
            assert "only in its own thread" in warning
            assert __file__ in warning


def test_the_commands_show_it(ritornello_server, caplog, recwarn):
    ship, shell = define(checked), Shell(ritornello_server.url)
    with ritornello_server.run(checked.sync) as running:
        ship.sync.start(key="a")
        running.advance(0)
    assert not caplog.messages
    assert not any(issubclass(one.category, RuntimeWarning) for one in recwarn)
    assert "warning: the variable order of ship" in shell("runs", "show", "ship/a").out
    done = shell("check", f"{__name__}:checked")
    assert done.status == 0
    assert "a  unknown: the variable order of ship comes from uuid.uuid4" in done.out


def test_a_check_also_looks_at_a_run_without_prints(ritornello_server, monkeypatch):
    earlier = ritornello.App(guard=False)
    ship = define(earlier)
    with ritornello_server.run(earlier.sync) as running:
        ship.sync.start(key="a")
        running.advance(0)

    monkeypatch.setitem(globals(), "checked", ritornello.App())
    define(checked)
    done = Shell(ritornello_server.url)("check", f"{__name__}:checked")
    assert "a  unknown: the variable order of ship comes from uuid.uuid4" in done.out


async def test_a_sealed_run_has_the_warning_but_hides_its_prints(ritornello_server):
    app = ritornello.App(secrets="A" * 43)
    ship = define(app, sealed=True)
    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await ship.start("1234")
        await running.advance(0)
        journal = b"".join((await client.get(run.id)).chunks)
    assert b'"warnings"' in journal
    assert b'"variables"' not in journal


@pytest.mark.parametrize("guard", [True, False])
async def test_a_record_has_at_most_one_byte_of_a_password(ritornello_server, guard):
    app = ritornello.App(guard=guard)

    @app.function
    async def log_in(password):
        await app.receive("code")
        return password

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await log_in.start("swordfish")
        await running.advance(0)
        journal = b"".join((await client.get(run.id)).chunks)
    # First comes the checksum of the code. Later releases compare the byte, so it must stay.
    assert re.findall(rb'"variables":"[0-9a-f]{8}(\w*)"', journal) == [b"ea"] * guard


async def test_a_run_keeps_five_warnings_also_from_a_path_that_is_not_utf_8(ritornello_server, app):
    code = """async def ship():
        a, b, c, d, e, f = _lists = [[] for _ in range(6)]
        await app.step(fill, _lists[:3])
        await app.sleep("1h")
        await app.step(fill, _lists[3:])
        return len([a, b, c, d, e, f])"""

    def fill(lists):
        for items in lists:
            items.append(1)

    names = {"app": app, "fill": fill, "__name__": __name__}
    exec(compile(code, "/caf\udce9/shop.py", "exec"), names)  # noqa: S102
    ship = app.function(max_attempts=1)(names["ship"])
    async with ritornello_server.run(app):
        run = await ship.start()
        assert await run.result() == 6
        warnings = (await run.status()).warnings
    assert [text.rpartition(" _")[2][0] for text in warnings] == [*"abcde"]


async def test_clocks_by_default_and_added_values_are_fresh(run_to_end, app, shown):
    @app.function
    async def report():
        year, epoch, years = time.strftime("%Y"), time.strftime("%Y", time.gmtime(0)), []
        years.append(time.gmtime().tm_year)
        await app.step(int)
        return year, epoch, years

    await run_to_end(app, report)
    assert sorted(str(one.message).split()[2] for one in shown) == ["year", "years"]


async def test_a_step_writes_to_what_a_replay_opens_again(run_to_end, app, shown, tmp_path):
    @app.function
    async def export():
        with (
            (tmp_path / "new").open("w") as new,
            (tmp_path / "log").open("a") as appended,
            closing(sqlite3.connect(":memory:", check_same_thread=False)) as database,
        ):
            buffer = io.StringIO()
            await app.step(lambda: [one.write("a") for one in (new, appended, buffer)])
            await app.step.options(name="begin")(lambda: database.execute("BEGIN").rowcount)
            return all((new, appended, buffer, database))

    await run_to_end(app, export)
    names = {str(one.message).rpartition(" _")[2] for one in shown}
    assert names == {"new", "buffer", "database"}


async def test_a_step_writes_bytes_to_what_a_replay_opens_again(run_to_end, app, shown, tmp_path):
    @app.function
    async def export():
        with (tmp_path / "new").open("wb") as file, io.BytesIO() as buffer:
            await app.step(lambda: file.write(b"a") + buffer.write(b"a"))
            return all((file, buffer))

    await run_to_end(app, export)
    assert {str(warning.message).rpartition(" _")[2] for warning in shown} == {"file", "buffer"}


@dataclass
class Cart:
    due: datetime
    paid = False

    def __post_init__(self):
        self.year = self.due.year


async def test_an_equal_value_that_loses_its_zone_or_an_attribute(run_to_end, app, shown):
    def pay() -> list[Cart]:
        cart = Cart(datetime(2027, 3, 27, tzinfo=UTC))
        cart.paid = True
        return [cart]

    @app.function
    async def buy(berlin: Cart, tokyo: Cart):
        await app.step(pay)
        return berlin.year + tokyo.year

    zones = map(ZoneInfo, ("Europe/Berlin", "Asia/Tokyo"))
    await run_to_end(app, buy, *(Cart(datetime(2027, 3, 27, tzinfo=one)) for one in zones))
    zone, attribute = (str(one.message) for one in shown)
    assert zone.startswith("buy: argument berlin: a datetime keeps its offset, but loses")
    assert attribute.startswith("the result of the step pay: Cart.paid is not a field")


@dataclass
class Refund:
    dry_run: bool = False


async def test_a_caller_without_python_misspells_a_field(ritornello_server, app, shown):
    @app.function
    async def refund(wrong: list[Refund], right: Refund):
        return wrong == [right]

    call = '{"function":"refund","args":[[{"dryRun":true}],{"comment":1}]}'
    async with ritornello_server.run(app), ritornello_server.client() as client:
        await client.new("refund", call, key="k", after=0)
        assert await (await refund.get("k")).result() is True
    (field,) = (str(one.message) for one in shown)
    assert "argument wrong: Refund.dry_run gets its default" in field


async def test_a_final_error_that_cannot_be_rebuilt(run_to_end, app, shown):
    async def parse():
        try:
            await app.step(pydantic.TypeAdapter(int).validate_python, "x")
        except ValueError:
            return "invalid"

    assert await run_to_end(app, app.function(final=ValueError)(parse)) == "invalid"
    assert "gets ValueError instead of pydantic_core" in str(shown[0].message)
    with pytest.raises(ritornello.errors.RunParked, match="a replay cannot rebuild"):
        await run_to_end(app, app.function(name="exact", final=pydantic.ValidationError)(parse))


async def test_it_can_be_turned_off(run_to_end, shown):
    app = ritornello.App(guard=False)
    await run_to_end(app, define(app))
    assert not shown


@pytest.mark.parametrize("good_calls", [0, 2])
async def test_its_own_error_fails_no_run(run_to_end, app, monkeypatch, good_calls):
    checksums = [1] * good_calls
    monkeypatch.setattr(watching, "checksum_of", lambda *_, **__: checksums.pop())
    assert await run_to_end(app, define(app, max_attempts=1))


async def test_a_result_that_fills_its_record_is_still_stored(ritornello_server, run_to_end, app):
    @app.function(max_attempts=1)
    async def export(size):
        return len(await app.step(lambda: "x" * size)) - size

    async def record_bytes(size):
        async with ritornello_server.run(app), ritornello_server.client() as client:
            run = await measure.start(size)
            with pytest.raises(ritornello.errors.RunParked, match="look"):
                await run.result()
            return len((await client.get(run.id)).chunks[1])

    @app.function
    async def measure(size):
        await app.step(lambda: "x" * size)
        raise ritornello.Park("look")

    size = 2**20 - (await record_bytes(1) - 1) - 15  # room for the duration, but not for a print
    assert await run_to_end(app, export, size) == 0


async def test_a_function_cannot_notice_the_guard(run_to_end, app):
    async def helper(a):
        given = locals()
        await app.step(int, a)
        return [*given]

    @app.function
    async def ship(a):
        file = asyncio.Event()
        is_open = weakref.ref(file)
        await app.step(int)
        del file
        return is_open() is None, "given" in await helper(a)

    assert await run_to_end(app, ship, 1) == [True, False]


async def test_an_edited_function_and_a_name_with_underscore_get_no_warning(
    ritornello_server, app, shown
):
    code = (
        "async def ship():\n _id, fee = uuid4(), %d\n await app.sleep('1h')\n return fee, _id.hex"
    )
    names = {"app": app, "uuid4": uuid4, "__name__": __name__}
    exec(code % 1, names)  # noqa: S102
    first = names["ship"]
    ship = app.function(first)
    async with ritornello_server.run(app) as running:
        run = await ship.start()
        await running.advance(0)
        exec(code % 2, names)  # noqa: S102
        first.__code__ = names["ship"].__code__
        assert (await run.result())[0] == 2
    assert not shown


async def test_variables_count_in_handlers_and_beside_tasks(run_to_end, app, shown):
    numbers = count()

    class Invoice:
        def save(self):
            self.pk = 1

    @app.function
    async def bill():
        seat, invoices = next(numbers), [Invoice()]
        try:
            await asyncio.gather(app.step(invoices[0].save), app.sleep("1h"))
        except ritornello.Cancelled:
            return seat
        return len(invoices)

    await run_to_end(app, bill)
    lost, other = (str(one.message) for one in shown)
    assert lost.startswith("the step save of bill changes the variable invoices.")
    assert other.startswith("the variable seat of bill has another value")


async def test_targets_and_dead_branches_do_not_count_but_lambdas_do(run_to_end, app, shown):
    numbers = count()

    def taxed(order):
        order["tax"] = 19
        return order

    @app.function
    async def book(name):
        if not name:
            name = str(uuid4())
            raise ValueError(name)
        seat, orders = next(numbers), [{}]
        undo = [lambda: seat]
        orders[0] = await app.step(taxed, orders[0])
        await app.sleep("1h")
        return name, orders, undo[0]()

    await run_to_end(app, book, "Ann")
    assert [str(one.message).split(" of ")[0] for one in shown] == ["the variable undo"]


@pytest.mark.parametrize(("folder", "warns"), [("src", True), ("site-packages", False)])
async def test_a_timer_that_counts_only_by_its_path(run_to_end, app, shown, folder, warns):
    names = {"__name__": "waiting"}
    exec(compile("def soon(loop): loop.call_later(0, int)", f"/{folder}/w.py", "exec"), names)  # noqa: S102

    @app.function
    async def ship():
        names["soon"](asyncio.get_running_loop())

    await run_to_end(app, ship)
    assert ["deadlines of waiting" in str(one.message) for one in shown] == [True] * warns


async def test_a_change_beside_other_tasks_names_both_causes(ritornello_server, shown):
    app = ritornello.App()

    async def add(items):
        items.append("tea")

    @app.function
    async def order() -> int:
        items = []
        adding = asyncio.create_task(add(items))
        await app.step(len, items)
        await adding
        return len(items)

    async with ritornello_server.run(app):
        await (await order.start()).result()
    assert "Or another task has changed it meanwhile" in str(shown[0].message)
