"""Final errors are recorded, and recreated on another worker."""

from typing import Any

import msgspec
import pytest

import ritornello.sync
from ritornello.errors import RunParked
from ritornello.functions.values.final import error_of, raised_of
from ritornello.runs.records import Raised

LONG = "\x01" * 10_000_000


class Slots(Exception):
    __slots__ = ("code", "unset")


class Silent(Exception):
    def __str__(self) -> str:
        raise AttributeError("code")


def error_with(kind: type[Exception], *args: Any, **attributes: Any) -> Exception:
    error = kind(*args)
    for name, one in attributes.items():
        setattr(error, name, one)
    return error


def recreated(error: Exception) -> Exception:
    """Record an error, and read it as another worker does."""
    record = msgspec.json.encode(raised_of(error))
    assert len(record) < 1_000_000
    return error_of(msgspec.json.decode(record, type=Raised), Exception)


@pytest.mark.parametrize(
    ("error", "text", "attributes"),
    [
        (
            FileNotFoundError(2, "No such file", "a.txt"),
            "[Errno 2] No such file: 'a.txt'",
            {"filename": "a.txt", "errno": 2},
        ),
        (ValueError("no file \udcff"), r"no file \udcff", {}),
        (error_with(ValueError, "\udcff", name="\udcff", code=7), r"\udcff", {"code": 7}),
        (error_with(Slots, "no funds", code=7), "no funds", {"code": 7}),
        (
            error_with(KeyError, "a", share=float("nan"), shares=[float("inf")], code=7),
            "'a'",
            {"code": 7},
        ),
        (
            error_with(ValueError, "many", **{f"page_{n}": "a" * 60_000 for n in range(30)}),
            "many",
            {"page_0": "a" * 60_000},
        ),
        (
            UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
            "'utf-8' codec can't decode byte 0xff in position 0: invalid",
            {"start": 0},
        ),
    ],
)
def test_an_error_keeps_its_text_and_plain_attributes(
    error: Exception, text: str, attributes: dict[str, Any]
) -> None:
    found = recreated(error)
    assert isinstance(found, type(error))
    assert str(found) == text
    assert {name: getattr(found, name) for name in attributes} == attributes
    missing = {"share", "shares", "name", "unset", "page_29"} - attributes.keys()
    assert not any(hasattr(found, name) for name in missing)


def test_an_error_whose_text_fails_can_be_recorded() -> None:
    with pytest.raises(Silent):
        raise recreated(Silent("no funds"))


@pytest.mark.slow
def test_a_long_text_is_cut() -> None:
    found = recreated(error_with(ValueError, LONG, **{f"page_{n}": "a" * 60_000 for n in range(9)}))
    assert str(found) == f"{LONG[:65536]}... (10000000 bytes, cut here)"


@pytest.mark.live
def test_an_error_with_invalid_unicode_is_final_too(ritornello_server, caplog) -> None:
    caplog.set_level("CRITICAL", "ritornello.functions")  # xdist cannot report such a log
    app, attempts = ritornello.sync.App(errors="message"), []

    @app.function(final=ValueError)
    def read() -> None:
        attempts.append(1)
        raise ValueError("no file \udcff")

    with ritornello_server.run(app), pytest.raises(RunParked, match="no file"):
        read.start().result()
    assert attempts == [1]
