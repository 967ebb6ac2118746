import msgpack
import pytest

from ritornello_cluster.peer_status import UNKNOWN, PeerStatus, pack, unpack

FINE = PeerStatus("0.1.0", 1, True, "", 0, 5, 10, 20)  # noqa: FBT003 - a field of a tuple


def test_unknown_and_invalid_fields_of_other_releases_are_ignored() -> None:
    assert unpack(pack(FINE)) == FINE
    assert unpack(pack(FINE._replace(connected=("a", "b")))).connected == ("a", "b")
    assert unpack(msgpack.packb({"clocks_ms": {"a": -3}})).clocks_ms == {"a": -3}
    later = {**FINE._asdict(), "lag": "none", "disk_bytes": -1, "connected": 7, "load": 0.5}
    assert unpack(msgpack.packb(later)) == FINE._replace(lag=None, disk_bytes=None)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("clocks_ms", {"a": -3, "b": "x"}),
        ("is_ready", 1),
        ("lag", True),
        ("lag", 2**63),
        ("notes", "AAAA"),
        pytest.param("notes", bytes(16 * 1024 + 1), id="long notes"),
        ("shortage", 3),
        ("version", msgpack.ExtType(1, b"")),
    ],
)
def test_an_invalid_field_is_unknown(name: str, value: object) -> None:
    assert unpack(msgpack.packb({**FINE._asdict(), name: value})) == FINE._replace(**{name: None})


def test_a_long_problem_is_shortened() -> None:
    assert unpack(pack(FINE._replace(problem="x" * 5000))).problem == "x" * 1000


@pytest.mark.parametrize("data", [b"", b"\xc1", msgpack.packb(7), msgpack.packb({1: 2})])
def test_invalid_data_means_an_unknown_condition(data: bytes) -> None:
    assert unpack(data) == UNKNOWN
