import sqlite3
from collections import OrderedDict, deque
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from functools import cached_property, partial
from http import HTTPStatus
from pathlib import PurePosixPath
from uuid import UUID

import msgspec
import pydantic
import pytest

from ritornello.functions.execution.guard import checksums

checksum_of = partial(checksums.checksum_of, with_floats=True)

METHODS = "getattribute getattr iter len bool eq lt repr str getitem reduce index float mod format"


@dataclass(slots=True)
class Line:
    price: Decimal


@pytest.mark.parametrize("base", [object, list, tuple, set, dict, str, int, float, Decimal, tzinfo])
@pytest.mark.parametrize("properties", [(), ("__class__",), ("__dict__", "total")], ids=len)
def test_no_code_of_a_value_is_called(base, properties):
    calls = []
    members = {f"__{one}__": lambda *_, name=one: calls.append(name) for one in METHODS.split()}
    members |= dict.fromkeys(properties, property(lambda _: calls.append("a property")))
    value = type("Lazy", (base,), members | {"__hash__": lambda _: 1})()
    held = [value, {value: value, "a": 1}, {value, "a"}, Line(value)]
    held.append(datetime(2030, 1, 1, tzinfo=value if base is tzinfo else UTC))
    calls.clear()
    checksum_of(held)
    assert not calls


@pytest.mark.parametrize("size", [0, 3, 200, 201])
@pytest.mark.parametrize("key", [str, int])
def test_subclasses_of_list_and_dict_have_the_checksum_of_their_items(size, key):
    items = {key(one): [one] for one in reversed(range(size))}
    assert checksum_of(items) == checksum_of(OrderedDict(items))
    assert checksum_of([items]) == checksum_of([OrderedDict(items)])
    assert checksum_of([*items]) == checksum_of(deque(items))


def test_a_checksum_is_the_same_in_each_process_and_release():
    plain = "é", b"a", 10**5000, 0.1, None, UUID(int=7), HTTPStatus.OK, PurePosixPath("a")
    value = [plain, {*"abcdef"}, dict.fromkeys({*"abcdef"}), {str(one) for one in range(300)}]
    value += [datetime(2030, 1, 1, tzinfo=UTC), Line(Decimal("9.99")), value]
    assert checksum_of(value) == 2929883192
    assert checksum_of({10**30}) == 4077277631


@pytest.mark.slow
def test_rows_of_queries_count_by_their_values():
    import sqlalchemy  # noqa: PLC0415 - the quick tests need not pay for it

    query = "SELECT 1 UNION ALL SELECT 1 UNION ALL SELECT 2"
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as database:
        cursor = database.connection.cursor()
        cursor.row_factory = sqlite3.Row
        execute = database.exec_driver_sql
        for rows in (cursor.execute(query), execute(query), execute(query).mappings()):
            first, same, other = (checksum_of(one, with_floats=True) for one in rows)
            assert first == same != other


class Plain:
    tries = 3

    def __init__(self, **attributes):
        vars(self).update(attributes)

    @cached_property
    def total(self): ...


class Proxy(Plain):
    __class__ = property(lambda _: Plain)


class Attrs(Plain):
    __attrs_attrs__ = ()


class Model(pydantic.BaseModel):
    value: int


class Record(msgspec.Struct):
    value: int


class Text(str):
    __slots__ = ()


def capturing(value):
    return lambda: value


# Each of these makes different values from 1 and 2.
NOTICED = {
    "text": lambda number: "a" * 999 + str(number),
    "subclass of text": Text,
    "bytes": lambda number: bytes([number]),
    "bytearray": lambda number: bytearray([number]),
    "bool": lambda number: number == 1,
    "float": float,
    "date": lambda number: date(2030, 1, number),
    "time": time,
    "timedelta": timedelta,
    "frozenset": lambda number: frozenset([number]),
    "key": lambda number: {number: 0},
    "under a number": lambda number: {0: number, "a": 0},
    "late item": lambda number: [0] * 190 + [number],
    "late list": lambda number: [[0] * 150, [number]],
    "in the largest dict": lambda number: dict.fromkeys(map(str, range(200)), number),
    "in the largest set": lambda number: {-number, *range(199)},
    "size of a dict": lambda number: dict.fromkeys(range(300 + number)),
    "size of a set": lambda number: set(range(300 + number)),
    "size of a list": lambda number: [0] * (300 + number),
    "attribute": lambda number: Plain(value=number),
    "attribute that was empty": lambda number: Plain(value=[0] * (number - 1)),
    "attribute that had its default": lambda number: Plain(tries=number + 2),
    "data class in an object": lambda number: Plain(value=Line(number)),
    "model in an object": lambda number: Plain(value=Model(value=number)),
    "struct in an object": lambda number: Plain(value=[Record(number)]),
    "object in a list": lambda number: [{"a": (Plain(value=number),)}],
    "attrs in an object": lambda number: Plain(value=Attrs(value=number)),
    "list in a slot": lambda number: Line([number]),
    "lambda": capturing,
    "beside functions": lambda number: [lambda: 0, capturing, number],
    "object in a dict": lambda number: {"a": Plain(value=number)},
}
IGNORED = {
    "late character": lambda number: "a" * 1000 + str(number),
    "private attribute": lambda number: Plain(_value=number),
    "cached property": lambda number: Plain(total=number),
    "new empty attribute": lambda number: Plain(value=[]) if number == 1 else Plain(),
    "new default": lambda number: Plain(tries=3) if number == 1 else Plain(),
    "object in an object": lambda number: Plain(value=[{"a": (Plain(value=number),)}]),
    "lambda in an object": lambda number: Plain(value=capturing(number)),
    "connection that is opened late": lambda number: Plain(value=Plain() if number == 1 else None),
    "proxy": lambda number: Proxy(value=number),
    "order of a dict": lambda number: dict.fromkeys([number, 3 - number], 0),
}


@pytest.mark.parametrize("name", NOTICED | IGNORED)
def test_a_change_is_noticed_unless_the_manual_says_otherwise(name):
    make = (NOTICED | IGNORED)[name]
    assert checksum_of(make(1)) == checksum_of(make(1))
    assert (checksum_of(make(1)) != checksum_of(make(2))) == (name in NOTICED)


@pytest.mark.parametrize(
    "package",
    [
        *("ritornello", "asyncio", "anyio", "threading", "builtins", "logging", "unittest"),
        *("pydantic_ai", "sqlalchemy", "django.tasks", "django_tasks"),
    ],
)
def test_the_counters_of_known_libraries_are_ignored(package):
    kind = type("Client", (Plain,), {"__module__": f"{package}.clients"})
    assert checksum_of(kind(calls=1)) == checksum_of(kind(calls=2))


def test_only_floats_are_left_out_once_a_function_has_read_the_clock():
    without_floats = partial(checksums.checksum_of, with_floats=False)
    assert without_floats([0.5, True]) == without_floats([1.5, True])
    assert without_floats([0.5, True]) != without_floats([0.5, False])
