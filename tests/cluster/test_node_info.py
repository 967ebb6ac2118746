"""A node understands the introductions of other releases."""

import msgpack
import pytest

from ritornello_cluster.node_info import NOBODY, NodeInfo, pack, unpack

# The keys of release 0.12.0 that nodes use.
SENT = {
    "address": "10.0.0.1:7600",
    "disk": 2**63 - 1,
    "is_waiting": True,
    "is_new": True,
    "is_returning": True,
    "cluster": "4f1c",
    "named": ["a", "b"],
    "log_index": 97,
    "places": {"a": "10.0.0.1:7600"},
    "level": 15,
    "holds_level": True,
    "is_standby": True,
    "condition": b"\x80",
}
WALL_MS = 1_896_080_400_000
INFO = NodeInfo(**{**SENT, "named": ("a", "b")}, wall_ms=WALL_MS)


def test_the_keys_on_the_wire_stay() -> None:
    assert msgpack.unpackb(msgpack.packb(pack(INFO))).items() >= SENT.items()


def test_unknown_keys_are_ignored() -> None:
    assert unpack({**SENT, "cluster_level": 15, "load": 0.5}, WALL_MS) == INFO


@pytest.mark.parametrize(
    ("name", "value"),
    [
        pytest.param("address", "x" * 1001, id="long address"),
        ("condition", "gA=="),
        ("disk", -1),
        ("is_waiting", 1),
        ("level", True),
        ("log_index", 2**63),
        ("named", ["a"] * 101),
        ("named", ["a", 7]),
        ("places", {"a": None}),
    ],
)
def test_only_an_invalid_field_gets_its_default(name: str, value: object) -> None:
    expected = INFO._replace(**{name: getattr(NOBODY, name)})
    assert unpack({**SENT, name: value}, WALL_MS) == expected


def test_the_clock_is_independent_of_the_map() -> None:
    assert unpack(None, WALL_MS) == NOBODY._replace(wall_ms=WALL_MS)
    assert unpack(SENT, "noon") == INFO._replace(wall_ms=0)
