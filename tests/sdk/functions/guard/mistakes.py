"""Functions that go wrong silently in a replay. Each docstring names the wrong variable."""

import asyncio
import itertools
import json
import os
import random
import secrets
import tempfile
import time
import uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pydantic

import ritornello

app = ritornello.App()

# Stand-ins for the outside world.
DB = {"balance": 1000, "orders": [1, 2], "visits": 0}
SETTINGS = {"fee": 5}
FLAGS = {"discount": True}
TOKENS: dict[str, str] = {}
NUMBERS = itertools.count(1)
RATES = itertools.count(100)


def save(value: object) -> None: ...
def notify(value: object) -> None: ...
def price_of(item: str) -> int:
    return 100 * len(item)


def query(name: str):
    return json.loads(json.dumps(DB[name]))


def update(name: str, value: object) -> None:
    DB[name] = value


def deploy() -> None:
    os.environ["CORPUS_BUCKET"] = f"bucket-{next(NUMBERS)}"
    SETTINGS["fee"] += 1


def toggle(flag: str) -> None:
    FLAGS[flag] = not FLAGS[flag]


async def fetch_rate() -> float:
    return next(RATES) / 100


def new_reference() -> str:
    return "BK-" + uuid.uuid4().hex[:8].upper()


@dataclass
class Order:
    item: str
    id: uuid.UUID = field(default_factory=uuid.uuid4)


class Event(pydantic.BaseModel):
    kind: str
    at: datetime = pydantic.Field(default_factory=lambda: datetime.now(UTC))


@dataclass
class Invoice:
    cents: int
    paid: bool = False


def load_invoice() -> Invoice:
    return Invoice(500)


def pay(invoice: Invoice) -> None:
    invoice.paid = True


class Chat:
    def __init__(self) -> None:
        self.history: list[str] = []

    def say(self, text: str) -> str:
        self.history += [text, "ok"]
        return "ok"


def log_in(user: str) -> None:
    TOKENS[user] = secrets.token_hex(8)


@app.function
async def order_id_from_uuid4() -> str:
    """order_id: the customer gets another id than the saved one."""
    order_id = str(uuid.uuid4())
    await app.step(save, order_id)
    await app.sleep("1h")
    await app.step(notify, order_id)
    return order_id


@app.sync.function
def reference_from_helper() -> str:
    """reference: a helper hides a random id."""
    reference = new_reference()
    app.sync.step(save, {"reference": reference})
    app.sync.receive("answer", timeout="1h")
    return reference


@app.function
async def id_from_default_factory() -> str:
    """order: its default id is new in each replay."""
    order = Order("book")
    await app.step(save, order)
    await app.sleep("1h")
    await app.step(notify, order)
    return str(order.id)


@app.function
async def idempotency_key_in_payload() -> None:
    """request: the second submission has another key, and charges again."""
    request = {"cents": 500, "headers": {"Idempotency-Key": uuid.uuid4().hex}}
    await app.step(save, request)
    if await app.receive("answer", timeout="1h") is None:
        await app.step(save, request)


@app.function
async def number_from_global_counter() -> int:
    """number: each replay draws another invoice number."""
    number = next(NUMBERS)
    await app.step(save, {"invoice": number})
    await app.sleep("1h")
    return number


@app.function
async def elapsed_from_wall_clock() -> float:
    """started: the measurement begins anew after the wait."""
    started = time.time()
    await app.step(notify, "please approve")
    await app.receive("answer", timeout="1h")
    return time.time() - started


@app.function
async def offer_never_expires() -> bool:
    """expires: the deadline moves with each replay."""
    expires = datetime.now(UTC) + timedelta(minutes=30)
    await app.step(notify, expires)
    await app.receive("answer", timeout="1h")
    return datetime.now(UTC) > expires


@app.sync.function
def timestamp_in_file_name() -> str:
    """path: the link names a file that was never written."""
    path = Path("exports") / f"{datetime.now(UTC):%Y%m%d-%H%M%S-%f}.csv"
    app.sync.step(lambda: save(path))
    app.sync.sleep("1h")
    return str(path)


@app.function
async def pydantic_default_timestamp() -> str:
    """event: its default time is that of the replay."""
    event = Event(kind="signup")
    await app.step(save, event)
    await app.sleep("1h")
    return event.model_dump_json()


@app.function
async def watermark_without_a_wait() -> None:
    """until: after a crash between the steps, the watermark skips rows."""
    until = datetime.now(UTC).isoformat()
    await app.step(save, {"export_until": until})
    await app.step(update, "watermark", until)


@app.sync.function
def one_time_code() -> bool:
    """code: the answer is compared with a code that was never sent."""
    code = f"{secrets.randbelow(10**6):06}"
    app.sync.step(notify, {"code": code})
    answer = app.sync.receive("answer", timeout="1h")
    return answer == code


@app.function
async def random_experiment_arm() -> str:
    """variant: half of the outcomes count for the wrong arm."""
    variant = random.choice(["short", "long"])
    await app.step(notify, {"template": variant})
    clicked = await app.receive("answer", timeout="1h")
    await app.step(save, {"variant": variant, "clicked": clicked is not None})
    return variant


@app.function
async def shuffled_raffle() -> list[int]:
    """tickets: the prizes go to others than the announced winners."""
    tickets = list(range(50))
    random.shuffle(tickets)
    await app.step(notify, tickets[:3])
    await app.sleep("1h")
    return tickets[:3]


@app.function
async def bucket_from_environment() -> str:
    """bucket: the next worker has another environment."""
    bucket = os.environ.get("CORPUS_BUCKET", "uploads")
    await app.step(save, {"bucket": bucket})
    await app.step(deploy)
    await app.sleep("1h")
    return f"{bucket}/report.pdf"


@app.sync.function
def fee_from_settings() -> int:
    """total: the charge differs from the quote after a change of settings."""
    total = app.sync.step(price_of, "book") + SETTINGS["fee"]
    app.sync.step(notify, {"quote": total})
    app.sync.step(deploy)
    app.sync.sleep("1h")
    return total


@app.function
async def branch_on_feature_flag() -> int:
    """cents: the flag is switched while the run waits."""
    cents = await app.step(price_of, "lamp")
    if FLAGS["discount"]:
        cents -= 50
    await app.step(notify, {"quote": cents})
    await app.step(toggle, "discount")
    await app.sleep("1h")
    return cents


@app.sync.function
def balance_read_outside_step() -> int:
    """balance: the replay reads what was already debited."""
    balance = query("balance")
    app.sync.step(lambda: update("balance", balance - 10))
    app.sync.sleep("1h")
    return balance - 10


@app.function
async def already_done_check() -> str:
    """is_new: the replay finds the row that the run wrote, and sends no welcome."""
    user = str(await app.uuid())
    is_new = user not in DB
    await app.step(update, user, "new")
    await app.sleep("1h")
    if is_new:
        await app.step(notify, "welcome")
    return "welcomed" if is_new else "exists"


@app.function
async def cursor_read_from_file() -> int:
    """offset: a step has moved the cursor when the replay reads it."""
    file = Path("cursor")
    offset = int(file.read_text()) if file.exists() else 0  # noqa: ASYNC240
    await app.step(lambda: file.write_text(str(offset + 100)))
    await app.sleep("1h")
    return offset


@app.function
async def rate_fetched_in_task() -> float:
    """rate: a task is no step, so the rate is fetched again."""
    task = asyncio.create_task(fetch_rate())
    cents = await app.step(price_of, "book")
    rate = await task
    await app.step(notify, {"quote": cents * rate})
    await app.sleep("1h")
    return cents * rate


@app.function
async def ids_made_in_gathered_helpers() -> list[str]:
    """jobs: each helper makes its id outside of its step."""

    async def submit(video: str) -> str:
        job = str(uuid.uuid4())
        await app.step(save, {"video": video, "job": job})
        return job

    jobs = await asyncio.gather(submit("a.mp4"), submit("b.mp4"))
    await app.sleep("1h")
    return jobs


@app.function
async def step_changes_argument() -> bool:
    """invoice: the replay skips the step that marks it as paid."""
    invoice = await app.step(load_invoice)
    await app.step(pay, invoice)
    await app.sleep("1h")
    return invoice.paid


@app.function
async def step_sets_nonlocal() -> str | None:
    """customer: the step assigns it instead of returning it."""
    customer = None

    def create() -> None:
        nonlocal customer
        customer = "customer-7"

    await app.step(create)
    await app.sleep("1h")
    return customer


@app.sync.function
def step_appends_to_closure() -> int:
    """prices: the list stays empty in a replay."""
    prices = []
    for item in ["pen", "book"]:
        app.sync.step(lambda name: prices.append(price_of(name)), item)
    app.sync.sleep("1h")
    return sum(prices)


@app.function
async def method_step_changes_self() -> list[str]:
    """chat: it forgets the first turn."""
    chat = Chat()
    await app.step(chat.say, "hello")
    await app.receive("answer", timeout="1h")
    await app.step(chat.say, "goodbye")
    return chat.history


@app.function
async def step_fills_global() -> str | None:
    """TOKENS: only the worker that did the step has the token."""
    TOKENS.clear()  # stands for the empty memory of another process
    await app.step(log_in, "ann")
    await app.sleep("1h")
    return TOKENS.get("ann")


@app.sync.function
def write_outside_step() -> None:
    """-: each replay counts the visit again."""
    update("visits", query("visits") + 1)
    app.sync.step(notify, "thanks for coming")
    app.sync.sleep("1h")


@app.function
async def first_of_a_set() -> str:
    """reviewer: a process with another hash seed picks somebody else."""
    reviewer = {"ann", "bob", "cy", "di", "ed"}.pop()
    await app.step(notify, {"to": reviewer})
    await app.receive("answer", timeout="1h")
    return reviewer


@app.sync.function
def temporary_folder_across_wait() -> bool:
    """folder: the replay makes a new one, without the download."""
    folder = tempfile.mkdtemp(dir=".")
    app.sync.step(lambda: Path(folder, "data.csv").write_text("1,2"))
    app.sync.sleep("1h")
    return app.sync.step(lambda: Path(folder, "data.csv").exists())


@app.function
async def pending_rows_read_outside_step() -> list[int]:
    """orders: a row that came later is reported as shipped."""
    orders = query("orders")
    await app.step(notify, {"ship": orders})
    await app.step(update, "orders", [*orders, len(orders) + 1])
    await app.sleep("1h")
    return orders
