import sqlite3
from collections import OrderedDict, deque
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from decimal import Decimal
from functools import partial
from http import HTTPStatus
from pathlib import PurePosixPath
from uuid import UUID

import pytest
import sqlalchemy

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


def test_rows_of_queries_count_by_their_values():
    query = "SELECT 1 UNION ALL SELECT 1 UNION ALL SELECT 2"
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as database:
        cursor = database.connection.cursor()
        cursor.row_factory = sqlite3.Row
        execute = database.exec_driver_sql
        for rows in (cursor.execute(query), execute(query), execute(query).mappings()):
            first, same, other = (checksum_of(one, with_floats=True) for one in rows)
            assert first == same != other
