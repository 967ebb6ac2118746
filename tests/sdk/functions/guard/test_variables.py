"""Which variables the guard looks at, and which of them it calls fresh."""

import sys
import textwrap
from contextlib import suppress

import pytest

from ritornello.functions.execution.guard.variables import variables_in

MODULE = """\
import datetime as dates, os, random, secrets, socket, time, types, uuid
from contextlib import nullcontext
from uuid import uuid4 as new_id

if False: from django.utils import timezone  # slow
timezone = types.SimpleNamespace(localdate=int, localtime=int)

def helper(value): return value
def decorated(function): return function
async def awaited(value): return value
async def stream(): yield 1
class Order(types.SimpleNamespace): ...

@decorated
async def ship(x=0, y=0):
"""


@pytest.fixture
def variables_at_step(tmp_path):
    """Runs the body of a function, and returns what the guard sees at its first `step()`."""

    def run(body):
        seen = []

        async def step():
            frame, frames = sys._getframe(1), []
            while frame.f_globals is names:
                frames.append(frame)
                frame = frame.f_back
            seen.append(variables_in(frames, __name__)[1])
            return 1, 2

        file = tmp_path / "shop.py"
        file.write_text(MODULE + textwrap.indent(body, "    ") + "\n")
        names = {"step": step, "__name__": __name__}
        exec(compile(file.read_text(), file, "exec"), names)  # noqa: S102
        with suppress(StopIteration, KeyError):
            names["ship"]().send(None)
        return seen[0]

    return run


LONG = "\n    helper(0)" * 60  # needs EXTENDED_ARG
NESTED = """\
async def inner():
    await step()
    return x
async def outer():
    await inner()
    return y
await outer()"""


@pytest.mark.parametrize(
    ("body", "names"),
    [
        ("await step()\nreturn x", "x"),
        ("await step()\nx = 1; return x, y", "y"),
        ("await step()\ndel x\nreturn y", "y"),
        ("await step()\nif y: x = 1\nreturn x", "x y"),
        ("await step()\nreturn [x for x in [y]]", "y"),
        ("x = await step()\nreturn x, y", "y"),
        ("try:\n    x, z = await step()\nfinally:\n    helper([x, y])", "y"),
        ("try:\n    z, x = await step()\nfinally:\n    helper([x, y])", "y"),
        ("try:\n    await step()\n    x = 1\nfinally:\n    helper(x)", "x"),
        ("try:\n    z = await step(); x = y\nfinally:\n    helper(x)", "x y"),
        ("x = Order()\nx.paid = await step()\nreturn x, y", "y"),
        ("x = [0]\nx[y] = await step()\nreturn x", ""),
        ("x = [0]\nawait step()\nx[0] = y", "x y"),
        ("if not y:\n    await step()\n    return 0\nreturn x", ""),
        ("if not y:\n    await step()\n    return y\nreturn x", "y"),
        ("if not y:\n    await step()\n    raise KeyError\nreturn x", ""),
        ("while y < 2:\n    y += x + 1\n    await step()", "x y"),
        ("for _ in 'ab':\n    helper(x)\n    for _ in 'ab':\n        await step()", "x"),
        ("def total(): return x\nawait step()\nreturn total()", "total x"),
        ("def total(): return x\ntotal()\nawait step()", ""),
        ("def a(): return x\ndef b(): return a()\nawait step()\nreturn b()", "a b x"),
        ("async def inner():\n    await step()\n    return x\nawait inner()", "x"),
        ("async def inner(z):\n    await step()\n    return z\nawait inner(x)\nreturn y", "y z"),
        (NESTED, "x y"),
        (
            "try:\n    await step()\n    with nullcontext(): pass\nexcept OSError:\n    helper(x)",
            "x",
        ),
        # A star marks the item of a loop that is not read again.
        ("for x in 'a':\n    await step()\n    helper(x)", "x"),
        ("for x in 'a':\n    for y, z in ['ab']:\n        await step()", "*x *y *z"),
        ("for x in 'a':\n    helper(x)\nawait step()", ""),
        ("await step()\nfor x in 'a':\n    helper(x)", ""),
        ("for x in 'a':\n    y = x\n    await step()", "*x"),
        ("for x in 'a':\n    await step()" + LONG, "*x"),
        ("async for x in stream():\n    await step()", "*x"),
        (
            "async def inner():\n    await step()\n    return x\nfor x in 'a': await inner()",
            "inner x",
        ),
    ],
    ids=lambda text: text[:70],
)
def test_it_sees_what_is_read_again_and_the_items_of_loops(variables_at_step, body, names):
    found = variables_at_step(body)
    assert sorted("*" * each.is_item + each.name for each in found) == names.split()


@pytest.mark.parametrize(
    ("lines", "source"),
    [
        ("x = new_id()", "uuid.uuid4"),
        ("x = dates.date.today().year", "datetime.date.today"),
        ("x = time.monotonic_ns()", "time.monotonic_ns"),
        ("x = time.ctime()", "time.ctime"),
        ("x = time.localtime()", "time.localtime"),
        ("x = time.asctime()", "time.asctime"),
        ("x = timezone.localdate()", "django.utils.timezone.localdate"),
        ("x = timezone.localtime()", "django.utils.timezone.localtime"),
        ("x = random.randint(1, 2)", "random.randint"),
        ("x = secrets.token_hex()", "secrets.token_hex"),
        ("x = os.urandom(1)", "os.urandom"),
        ("x = os.environ['PATH']", "os.environ"),
        ("x = socket.gethostname()", "socket.gethostname"),
        ("y = os.getpid()\nx = y + 1", "os.getpid"),
        ("x: int = os.getpid()", "os.getpid"),
        ("helper(x := os.getpid())", "os.getpid"),
        ("x += os.getpid()", "os.getpid"),
        ("x = os.getpid()\nx += 1", "os.getpid"),
        ("y, x = 1, os.getpid()", "os.getpid"),
        ("y, x = divmod(os.getpid(), 2)", "os.getpid"),
        ("x = {}\nx['id'] = os.getpid()", "os.getpid"),
        ("x = Order(id=os.getpid())\nx.paid = True", "os.getpid"),
        ("x = []\nx.insert(0, os.getpid())", "os.getpid"),
        ("x = []\nx.extend([os.getpid()])", "os.getpid"),
        ("x = set()\nx.add(os.getpid())", "os.getpid"),
        ("x = {}\nx.update({1: os.getpid()})", "os.getpid"),
        ("x = [os.getpid()]\nx.append(1)", "os.getpid"),
        ("x = '{}'.format(os.getpid())", "os.getpid"),
        ("x = os.fspath(str(os.getpid()))", "os.getpid"),
        ("y = new_id()\nx = y.hex.upper()", "uuid.uuid4"),
        ("y = [1, 2]\nx = y[os.getpid() % 2]", "os.getpid"),
        ("if not y:\n    x = os.getpid()", "os.getpid"),
        ("with nullcontext():\n    if not y:\n        x = os.getpid()", "os.getpid"),
        ("x = os.getpid()\ndef other():\n    x = 1", "os.getpid"),
        ("x = os.getpid()\nif y:\n    x = 1\n    return 0", "os.getpid"),
        # These are right, or only a replay can tell.
        ("x = os.getpid()\nx = 1", ""),
        ("x = os.getpid()\nfor x in 'a': pass", ""),
        ("x, y = 1, os.getpid()", ""),
        ("x = time.ctime(0)", ""),
        ("x = await awaited(os.getpid())", ""),
        ("x = helper(os.getpid())", ""),
        ("x = lambda: os.getpid()", ""),
        ("x = []\nx.count(os.getpid())", ""),
        ("x = {}\nx.update(a=1)", ""),
        ("os = Order(getpid=int)\nx = os.getpid()", ""),
    ],
)
def test_it_reads_where_a_value_comes_from(variables_at_step, lines, source):
    (found,) = variables_at_step(f"{lines}\nawait step()\nreturn x")
    assert found.site.origins["x"].source == source
    assert ("x" in found.site.fresh) == bool(source)


@pytest.mark.parametrize(
    ("body", "is_fresh"),
    [
        ("if not y:\n    x = os.getpid()\n    await step()\n    return x", True),
        ("if not y:\n    x = os.getpid()\n    return await step(), x", True),
        ("if y:\n    x = os.getpid()\nelse:\n    await step()\nreturn x", False),
        ("await step(); helper(x); x = os.getpid()", False),
        ("if not y:\n    await step()\n    helper(x)\n    x = os.getpid()", False),
        ("x = os.getpid()\nasync def inner():\n    return await step(), x\nawait inner()", True),
        ("x = os.getpid()\nfor x in 'a':\n    await step()\n    helper(x)", False),
        ("await step()\nhelper(x)\nx = os.getpid()", False),
        ("for x in 'a':\n    x = os.getpid()\n    await step()", False),
    ],
)
def test_only_assignments_on_the_way_to_the_step_count(variables_at_step, body, is_fresh):
    (found,) = variables_at_step(body)
    assert ("x" in found.site.fresh) == is_fresh


def test_it_sees_variables_although_the_file_is_no_longer_valid(variables_at_step):
    body = "with open(ship.__code__.co_filename, 'w') as file: file.write('(')\n"
    (found,) = variables_at_step(body + "await step()\nreturn x")
    assert (found.name, found.site.origins) == ("x", {})
