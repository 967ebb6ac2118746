"""Encoding and decoding. The files in `golden/` fix the bytes for all later versions.

Each line of a golden file has the name of a sample and its bytes. `--rewrite` updates the files.
A changed line is an incompatible change of the format, unless no released version has written it.
"""

import os
import subprocess
import sys
import tracemalloc
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, get_args

import msgpack
import pytest

from ritornello_state import (
    BATCH_VERSION,
    LIMITS,
    Acquired,
    Cause,
    Created,
    Done,
    Failure,
    OnConflict,
    Operation,
    Result,
    Sent,
    Stored,
    encode,
    encode_batch,
    operations,
)
from ritornello_state.codec import (
    Header,
    check_size,
    decode,
    decode_batch,
    decode_header,
    decode_operations,
    encode_value,
    fingerprint,
    plain,
)
from ritornello_state.errors import (
    FAILURES,
    IdempotencyMismatch,
    IncarnationSuperseded,
    KeyConflict,
    LeaseLost,
    LimitExceeded,
    Malformed,
    NameConflict,
    NotStale,
    OutOfRange,
    Overloaded,
    Refused,
    RevisionMismatch,
    SequenceExpired,
    SessionNotFound,
    Skipped,
    StaleTerm,
    TxnAborted,
    UnknownOperation,
    UnseenMessages,
    UnsupportedVersion,
    WrongPhase,
)
from ritornello_state.limits import SEQUENCE_MAX
from ritornello_state.operations import (
    GROWN,
    OPERATION_BY_CODE,
    OPERATIONS,
    Abandon,
    Acquire,
    AcquireSession,
    Append,
    Await,
    Barrier,
    Behind,
    Cancel,
    Claim,
    Declare,
    DeleteHistory,
    Erase,
    Finish,
    ForgetFunction,
    ForgetProposer,
    Handled,
    Heartbeat,
    Idempotent,
    Leave,
    Link,
    NameTheme,
    New,
    Park,
    ParkMessage,
    Pause,
    Publish,
    Received,
    Release,
    Remove,
    RemoveMany,
    Renew,
    Replace,
    ResetFailures,
    ResetPolicy,
    Resume,
    Saving,
    Send,
    SetDefaults,
    SetLimits,
    SetPolicy,
    SetPriority,
    SetValues,
    ShortenKeep,
    Signed,
    Store,
    Tick,
    Touch,
    Txn,
    Unpark,
    WithoutMessages,
    field_names,
    shapes,
)
from ritornello_state.results import Cancelled, Dropped, Linked, pack_result, unpack_result
from tests.state.driver import Driver, replay, rich_batches

GOLDEN = Path(__file__).parent / "golden"
RICH_BATCHES = rich_batches()
KEY = (7, b"key")

OPERATION_SAMPLES: dict[str, Operation] = {
    "New-absent": New(7),
    "New-present": New(7, b"key", b"data", 5, 60_000, OnConflict.BRING_FORWARD, b"by", b"trace"),
    "New-return-existing": New(2**32 - 1, b"key", on_conflict=OnConflict.RETURN_EXISTING),
    "New-in-a-group": New(7, group="ann"),
    "New-due-at-once": New(0, b"\x00\xff", b"\x80", 2**16 - 1, 0),
    "Append-absent": Append(1, None, b""),
    "Append-present": Append(1, 2, b"data", 3),
    "Append-by-key": Append(KEY, 2, b"data"),
    "Append-large-id": Append(2**48 - 1, 2**40, b"data", 2**33),
    "Replace-absent": Replace(1, None, b""),
    "Replace-present": Replace(1, 2, b"data", 3),
    "Replace-taken": Replace(1, 2, b"data", taken=(0, 1)),
    "Replace-by-key": Replace(KEY, 2, b"data"),
    "Remove-absent": Remove(1, None),
    "Remove-present": Remove(1, 2, 3),
    "Remove-by-key": Remove(KEY, None),
    "Store-absent": Store(1, None),
    "Store-present": Store(1, 2, 60_000, Cause.FAILED, "no answer", 3),
    "Store-by-key": Store(KEY, 2, 0),
    **{f"Store-cause-{cause.name.lower()}": Store(1, 2, cause=cause) for cause in Cause},
    "Store-cause-pauses_group": Store(1, 2, 60_000, Cause.PAUSES_GROUP),
    "Store-cause-postpones_group": Store(1, 2, 60_000, Cause.POSTPONES_GROUP),
    "Store-long-repeat": Store(1, 2, 10 * 365 * 86_400_000),
    "Store-reason-of-many-tongues": Store(1, 2, None, Cause.FAILED, "zu spät ritornéllo 音楽"),
    "Acquire-absent": Acquire((7,)),
    "Acquire-present": Acquire((7, 300, 2**32 - 1), 1000, b"consumer"),
    "AcquireSession-absent": AcquireSession(1),
    "AcquireSession-present": AcquireSession(1, b"consumer", 3),
    "AcquireSession-by-key": AcquireSession(KEY),
    "Touch-absent": Touch(1, None),
    "Touch-present": Touch(1, 2, b"consumer"),
    "Touch-by-key": Touch(KEY, 2),
    "Park-absent": Park(1, None),
    "Park-present": Park(1, 2, "poison", 3),
    "Park-by-key": Park(KEY, 2),
    "Unpark-absent": Unpark(1),
    "Unpark-present": Unpark(1, 3),
    "Unpark-by-key": Unpark(KEY),
    "SetPolicy-absent": SetPolicy(7, ()),
    "SetPolicy-present": SetPolicy(7, (("repeat_ms", 10_000), ("backoff", 1), ("max_active", 9))),
    "SetDefaults-absent": SetDefaults(7, ()),
    "SetDefaults-present": SetDefaults(7, (("repeat_ms", 1000), ("max_active", 9))),
    "ResetPolicy": ResetPolicy(7, "max_active"),
    "Pause": Pause(7),
    "Resume": Resume(7),
    "Txn-absent": Txn(()),
    "Txn-present": Txn((Remove(1, 2), New(8, b"key", b"data"), Append(KEY, None, b"data"))),
    "Tick": Tick(1_700_000_000_000),
    "Tick-zero": Tick(0),
    "Barrier": Barrier(),
    "Heartbeat": Heartbeat(b"consumer"),
    "Idempotent-New": Idempotent(b"once", 86_400_000, New(7)),
    "Idempotent-Txn": Idempotent(b"once", 1, Txn((Remove(1, 2), Store(KEY, None)))),
    "SetLimits-absent": SetLimits(()),
    "SetLimits-present": SetLimits((("chunk_bytes", 1024), ("state_bytes", 2**40))),
    "ForgetProposer": ForgetProposer("node-1"),
    "Release-absent": Release(b"consumer", 1),
    "Release-present": Release(b"consumer", 1024, Cause.SHUTDOWN, "its node leaves"),
    "Release-cause-failed": Release(b"node-1/1700000000000/web", 500, Cause.FAILED),
    "Claim-absent": Claim(1, None, b"consumer"),
    "Claim-present": Claim(1, 2, b"consumer", (b"before", b"earlier")),
    "Claim-by-key": Claim(KEY, 2, b"consumer"),
    "Behind-absent": Behind(()),
    "Behind-present": Behind(((1, 300, 2), (2, 301, 1))),
    "Finish-absent": Finish(1, None),
    "Finish-present": Finish(1, 2, b'{"cents":999}', 86_400_000, 3),
    "Finish-by-key": Finish(KEY, 2),
    "Send-group": Send((7, b"key"), "paid", b"999", b"data", "ann"),
    "Send-absent": Send(1, "paid"),
    "Send-present": Send(KEY, "paid", b"999", b"data"),
    "Await-absent": Await(1, None, 0),
    "Await-present": Await(1, 2, 3, 60_000),
    "Await-by-key": Await(KEY, 2, 0),
    "NameTheme": NameTheme(2**31, "ship"),
    "Link-absent": Link(1, ()),
    "Link-present": Link(KEY, (2, KEY), 1, "url"),
    "Link-follows": Link(1, (2,), follows=1),
    "Publish-absent": Publish(1, None, "url"),
    "Publish-present": Publish(1, 2, "url", b"data"),
    "Publish-by-key": Publish(KEY, 2, "url"),
    "ResetFailures-absent": ResetFailures(1, None),
    "ResetFailures-present": ResetFailures(1, 2),
    "ResetFailures-by-key": ResetFailures(KEY, 2),
    "Declare-absent": Declare(b"worker"),
    "Declare-present": Declare(
        b"worker", "h:1", "h", "0.7.0", 10, 3, (), ((8, "mail", 2, 1000, b"{}"),)
    ),
    "Renew": Renew(b"worker", 3),
    "Leave": Leave(b"worker"),
    "ForgetFunction": ForgetFunction(7),
    "DeleteHistory": DeleteHistory(1, 86_400_000),
    "Abandon-absent": Abandon(1, None),
    "Abandon-present": Abandon(1, 2, 3),
    "Abandon-by-key": Abandon(KEY, 2),
    "SetValues-absent": SetValues(1, None),
    "SetValues-present": SetValues(1, 2, (("url", b"data"), ("gone", None))),
    "SetValues-by-key": SetValues(KEY, 2),
    "Erase-absent": Erase((), 1),
    "Erase-present": Erase((1, 2), 86_400_000, (7,)),
    "Signed": Signed("anna", Remove(1, 2)),
    "ShortenKeep": ShortenKeep((1, 2), 3_600_000),
    "Handled": Handled(3, Remove(1, 2)),
    "Cancel-absent": Cancel(1),
    "Cancel-present": Cancel(1, 1, 3),
    "Cancel-by-key": Cancel(KEY),
    "SetPriority": SetPriority(1, 0),
    "SetPriority-by-key": SetPriority(KEY, 7),
    "Received": Received((0, 2), Remove(1, 2)),
    "Saving": Saving(1, 2, b"state", 3, 1000, "waits", 4),
    "Saving by key": Saving((7, b"k"), 2, b""),
    "ParkMessage": ParkMessage(1, 2, 3, "invalid"),
    "ParkMessage by key": ParkMessage((7, b"k"), 2, 0),
    "WithoutMessages": WithoutMessages(AcquireSession(1)),
    "RemoveMany": RemoveMany((1, 2), (3, 4)),
    "RemoveMany-results": RemoveMany((1, 2), (3, 4), (None, (b"result", 1000))),
}

BATCH_SAMPLES: dict[str, tuple[str, int, int, int, tuple[Operation, ...]]] = {
    "empty": ("n", 0, 0, 0, ()),
    "one": ("node-1", 1, 2, 3, (Barrier(),)),
    "fifteen": ("node-1", 1, 200, 3, (Barrier(),) * 15),
    "sixteen": ("node-1", 1, 2**16, 3, (Barrier(),) * 16),
    "largest-numbers": ("node-1", SEQUENCE_MAX, SEQUENCE_MAX, SEQUENCE_MAX, (Barrier(),)),
    "longest-proposer": ("p" * 64, 1, 2**32, 3, (Barrier(),)),
    "proposer-of-another-tongue": ("ノード", 1, 2, 3, (Barrier(),)),
    "several": ("node-1", 1, 2, 3, (Tick(1000), New(7, b"key"), Append(KEY, 1, b"data"))),
}

RESULT_SAMPLES: dict[str, Result] = {
    "None": None,
    "int": 3,
    "int-large": 2**48,
    "Created": Created(1, 1, 1, created=True),
    "Created-existing": Created(2**48 - 1, 0, 12, created=False),
    "Stored": Stored(1, 2, 1_700_000_000_000, parked=False),
    "Stored-parked": Stored(1, 2, 3, parked=True),
    "Acquired": Acquired(1, 2, 3),
    "Sent": Sent(1, 0, created=True),
    "Sent-existing": Sent(2**48 - 1, 300, created=False),
    "Linked": Linked(1, (2, 0), "url"),
    "Cancelled": Cancelled(1, ended=True, dropped_messages=2),
    "Dropped": Dropped(3, 2),
    "Dropped-resent": Dropped(3, 0, 2),
    "several-none": (),
    "several-two": (Acquired(1, 2, 3), Acquired(4, 5, 6)),
    "Done-none": Done(()),
    "Done": Done((1, Created(1, 1, 1, created=True), (Acquired(1, 2, 3),), Stored(1, 2, 3, False))),  # noqa: FBT003
}

FAILURE_SAMPLES: dict[str, Failure] = {
    "UnsupportedVersion": UnsupportedVersion(2, 1),
    "Malformed": Malformed("not an operation"),
    "SequenceExpired": SequenceExpired(3, 30),
    "IncarnationSuperseded": IncarnationSuperseded(1, 2),
    "UnknownOperation": UnknownOperation(99),
    "UnknownOperation-negative": UnknownOperation(-1),
    "LimitExceeded": LimitExceeded("chunk_bytes", 2**20 + 1, 2**20),
    "OutOfRange": OutOfRange("lease_ms", 1, 100, 86_400_000),
    "StaleTerm": StaleTerm(3, 4),
    "SessionNotFound": SessionNotFound(),
    "LeaseLost": LeaseLost(1, 2, 3),
    "WrongPhase": WrongPhase(1, "parked", "Append"),
    "RevisionMismatch": RevisionMismatch(1, 2, 3),
    "Skipped": Skipped(),
    "Overloaded": Overloaded(20),
    "NotStale": NotStale(1, 1_700_000_000_000),
    "KeyConflict": KeyConflict(1, "active"),
    "UnseenMessages": UnseenMessages(1, 3),
    "NameConflict": NameConflict(2**31, "ship"),
    "IdempotencyMismatch": IdempotencyMismatch(),
    "TxnAborted": TxnAborted(2, LeaseLost(1, 2, 3)),
    "TxnAborted-without-details": TxnAborted(0, SessionNotFound()),
}


# The golden files


def _operation_bytes() -> dict[str, bytes]:
    return {name: encode(one) for name, one in OPERATION_SAMPLES.items()}


def _batch_bytes() -> dict[str, bytes]:
    return {
        name: encode_batch(*one[:4], [encode(operation) for operation in one[4]])
        for name, one in BATCH_SAMPLES.items()
    }


def _packed(samples: Iterable[tuple[str, Result]]) -> dict[str, bytes]:
    """Each result as the state records it: packed, in the array of a batch's results."""
    return {name: encode_value((pack_result(one),)) for name, one in samples}


GOLDEN_FILES: dict[str, Callable[[], dict[str, bytes]]] = {
    "operations.txt": _operation_bytes,
    "batches.txt": _batch_bytes,
    "results.txt": lambda: _packed(RESULT_SAMPLES.items()),
    "failures.txt": lambda: _packed(FAILURE_SAMPLES.items()),
}


def written(entries: dict[str, bytes]) -> str:
    """The text of a golden file."""
    return "".join(f"{name}: {data.hex()}\n" for name, data in entries.items())


def golden(file: str) -> dict[str, bytes]:
    """The names and bytes in a golden file."""
    lines = (GOLDEN / file).read_text(encoding="utf-8").splitlines()
    entries = (line.partition(": ") for line in lines)
    return {name: bytes.fromhex(data) for name, _, data in entries}


@pytest.mark.parametrize("file", GOLDEN_FILES)
def test_encoded_bytes_match_the_golden_files(file: str, rewrite: bool) -> None:
    text = written(GOLDEN_FILES[file]())
    if rewrite:
        (GOLDEN / file).write_text(text, encoding="utf-8")
    assert (GOLDEN / file).read_text(encoding="utf-8") == text, "see the docstring about --rewrite"


def test_every_shape_of_an_operation_has_golden_bytes() -> None:
    for operation in OPERATIONS:
        samples = [one for one in OPERATION_SAMPLES.values() if type(one) is operation]
        assert samples, f"{operation.__name__} has no golden entry"
        seen = {tuple(map(type, decode(encode(one)))) for one in samples}
        for position in range(len(field_names(operation)) + 1):
            forms = {shape[position : position + 1] for shape in shapes(operation)}
            found = {shape[position : position + 1] for shape in seen}
            assert found == forms, (operation, position)


def test_every_failure_has_golden_bytes() -> None:
    assert {type(one) for one in FAILURE_SAMPLES.values()} == set(FAILURES)


def test_every_type_of_result_has_golden_bytes() -> None:
    samples: list[object] = [*RESULT_SAMPLES.values(), *FAILURE_SAMPLES.values()]
    for one in get_args(Result):
        kind = getattr(one, "__origin__", one)
        assert any(isinstance(sample, kind) for sample in samples), one


@pytest.mark.slow
@pytest.mark.parametrize("name", OPERATION_SAMPLES)
def test_golden_operations_are_still_accepted(name: str) -> None:
    data = golden("operations.txt")[name]
    assert decode(data) == plain(OPERATION_SAMPLES[name])
    driver = Driver(replay(RICH_BATCHES), proposer="old", term=9)
    result = driver.do(data)
    if name in {"Store-cause-parked", "Store-cause-repeated"}:  # only the machine sets these causes
        assert isinstance(result, Malformed)
    else:
        cause = result.cause if isinstance(result, TxnAborted) else result
        assert not isinstance(cause, Malformed | UnknownOperation), result


@pytest.mark.parametrize("name", BATCH_SAMPLES)
def test_golden_batches_are_still_accepted(name: str) -> None:
    data = golden("batches.txt")[name]
    proposer, incarnation, sequence, term, asked = BATCH_SAMPLES[name]
    header = decode_header(data)
    assert header == Header(proposer, incarnation, sequence, term, len(asked))
    assert decode_whole(data) == tuple(map(plain, asked))
    applied = replay([]).apply(1, data)
    assert applied.failure is None
    assert len(applied.results) == len(asked)
    assert not any(isinstance(one, Failure) for one in applied.results)


@pytest.mark.slow
def test_a_small_batch_is_decoded_like_a_large_one() -> None:
    """Otherwise nodes of different releases would give different answers to damaged bytes."""

    def outcome(read: Callable[[bytes], tuple[Header, Any]], data: bytes) -> object:
        try:
            header, found = read(data)
            return header, decode_operations(data) if found is None else found
        except Refused as refused:
            return refused.failure

    samples = [encode_batch(name, 2**63 - 1, 5, 300, [b"\x91\x05"]) for name in ("a", "a" * 600)]
    for whole in samples:
        for place in [*range(min(len(whole), 24)), *range(len(whole) - 16, len(whole))]:
            changed = [whole[:place] + bytes((byte,)) + whole[place + 1 :] for byte in range(256)]
            for data in (whole[:place], whole + b"\0", *changed):
                expected = outcome(lambda one: (decode_header(one), None), data)
                assert outcome(decode_batch, data) == expected, data
    assert decode_batch(samples[0])[1] == ((5,),)


@pytest.mark.parametrize("name", [*RESULT_SAMPLES, *FAILURE_SAMPLES])
def test_golden_results_are_still_decoded(name: str) -> None:
    data = {**golden("results.txt"), **golden("failures.txt")}[name]
    (packed,) = decode(data)
    unpacked = unpack_result(packed)
    sample: Result = {**RESULT_SAMPLES, **FAILURE_SAMPLES}[name]
    assert unpacked == sample
    assert type(unpacked) is type(sample)


# The registry


def test_codes_are_unique_and_take_one_byte() -> None:
    assert len(OPERATION_BY_CODE) == len(OPERATIONS)
    assert all(OPERATION_BY_CODE[one.code] is one for one in OPERATIONS)
    assert all(0 < one.code < 128 for one in OPERATIONS), "a code takes more than one byte"


def test_every_operation_of_the_module_is_registered() -> None:
    found = {
        one
        for one in vars(operations).values()
        if isinstance(one, type) and issubclass(one, Operation) and one is not Operation
    }
    assert found == set(OPERATIONS)


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_shape_has_the_code_and_every_field(operation: type[Operation]) -> None:
    for shape in shapes(operation):
        assert shape[0] is int
        optional = 1 if operation in GROWN else 0
        assert 0 <= 1 + len(field_names(operation)) - len(shape) <= optional
        assert set(shape) <= {int, str, bytes, tuple, type(None)}


# The envelope, and results


@pytest.mark.parametrize("count", [0, 1, 15, 16, 4096, 0x10000])
def test_the_array_header_fits_the_number_of_operations(count: int) -> None:
    data = encode_batch("n", 0, 0, 0, [encode(Barrier())] * count)
    assert data == msgpack.packb((BATCH_VERSION, "n", 0, 0, 0, ((Barrier.code,),) * count))


INVALID_RESULTS = [
    True,
    1.5,
    "text",
    b"bytes",
    (),
    (99,),
    (None,),
    (1, 2),
    (1, 2, 3, 4, 5, 6),
    (5, 3),
    (5, (1, 1, 1, 1, True)),
    (6,),
    (6, "no_such_failure"),
    (6, "lease_lost", 1),
    (6, "lease_lost", 1, 2, 3, 4),
    (6, None),
    (4, "text"),
]


@pytest.mark.parametrize("packed", INVALID_RESULTS, ids=repr)
def test_an_invalid_result_is_refused(packed: object) -> None:
    with pytest.raises((ValueError, TypeError, KeyError)):
        unpack_result(packed)


# Decoding of invalid data


NOT_MSGPACK = {
    "nothing": b"",
    "a reserved byte": b"\xc1",
    "too short": b"\x92\x01",
    "too long": b"\x01\x01",
    "invalid UTF-8": b"\xa2\xff\xfe",
    "a lone surrogate": b"\xa3\xed\xa0\x80",
    "a map": b"\x81\x01\x02",
    "an extension": b"\xd4\x05\x00",
    "a timestamp": b"\xd6\xff\x00\x00\x00\x00",
    "an empty timestamp": b"\xc7\x00\xff",
    "an array longer than the data": b"\xdd\xff\xff\xff\xff",
    "a string longer than the data": b"\xdb\xff\xff\xff\xff",
    "bytes longer than the data": b"\xc6\xff\xff\xff\xff",
    "a map longer than the data": b"\xdf\xff\xff\xff\xff",
    "deep nesting": b"\x91" * 100_000 + b"\xc0",
}


@pytest.mark.parametrize("data", NOT_MSGPACK.values(), ids=NOT_MSGPACK)
def test_invalid_msgpack_is_malformed(data: bytes) -> None:
    with pytest.raises(Refused) as caught:
        decode(data)
    assert caught.value.failure == Malformed("not msgpack")


def test_decoding_limits_the_memory_for_announced_arrays() -> None:
    """Each array announces the maximum number of elements, but contains only the next array."""
    length, depth, size_bytes = 0xFFFF, 1000, 1024 * 1024
    data = (b"\xdc" + length.to_bytes(2, "big")) * depth
    data += b"\xc0" * (size_bytes - len(data))
    tracemalloc.start()
    try:
        with pytest.raises(Refused):
            decode(data)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 128 * size_bytes


def test_decoding_raises_memory_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a node out of memory answered `malformed`, its state would differ from other nodes'."""

    def unpackb(*_: object, **__: object) -> object:
        raise MemoryError

    monkeypatch.setattr(msgpack, "unpackb", unpackb)
    with pytest.raises(MemoryError):
        decode(encode(Barrier()))


@pytest.mark.live
def test_only_the_compiled_msgpack_is_used() -> None:
    """msgpack's pure Python version has another nesting limit, so answers could differ."""
    done = subprocess.run(
        [sys.executable, "-c", "import ritornello_state"],
        env={**os.environ, "MSGPACK_PUREPYTHON": "1"},
        cwd=GOLDEN.parents[2],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode != 0
    assert "compiled" in done.stderr


def decode_whole(data: bytes) -> tuple[Any, ...]:
    failure = check_size(data, decode_header(data), LIMITS)
    if failure is not None:
        raise Refused(failure)
    return decode_operations(data)


def envelope(*values: object) -> bytes:
    packed: bytes = msgpack.packb(values)
    return packed


MALFORMED = Malformed("any text")

ENVELOPES: dict[str, tuple[bytes, Failure]] = {
    "a later version": (envelope(2, "n", 0, 0, 0, []), UnsupportedVersion(2, 1)),
    "a later version with another structure": (envelope(7, {"a": 1}), UnsupportedVersion(7, 1)),
    "a truncated later version": (b"\x93\x02\xc1\xff", UnsupportedVersion(2, 1)),
    "the highest version": (envelope(2**64 - 1), UnsupportedVersion(2**64 - 1, 1)),
    "version 0": (envelope(0, "n", 0, 0, 0, []), MALFORMED),
    "a negative version": (envelope(-1, "n", 0, 0, 0, []), MALFORMED),
    "version true": (envelope(True, "n", 0, 0, 0, []), MALFORMED),  # noqa: FBT003
    "version 1.0": (envelope(1.0, "n", 0, 0, 0, []), MALFORMED),
    "five fields": (envelope(1, "n", 0, 0, []), MALFORMED),
    "seven fields": (envelope(1, "n", 0, 0, 0, [], 0), MALFORMED),
    "not an array": (b"\x01", MALFORMED),
    "nothing": (b"", MALFORMED),
    "version 1 in two bytes": (
        b"\x96\xcc\x01" + envelope("n", 0, 0, 0, [])[1:],
        MALFORMED,
    ),
    "trailing bytes": (envelope(1, "n", 0, 0, 0, []) + b"\xc0", MALFORMED),
    "a negative sequence": (envelope(1, "n", 0, -1, 0, []), MALFORMED),
    "a negative incarnation": (envelope(1, "n", -1, 0, 0, []), MALFORMED),
    "a negative term": (envelope(1, "n", 0, 0, -1, []), MALFORMED),
    "a term of 64 bits": (envelope(1, "n", 0, 0, 2**63, []), MALFORMED),
    "a sequence of 64 bits": (envelope(1, "n", 0, 2**64 - 1, 0, []), MALFORMED),
    "no proposer": (envelope(1, "", 0, 0, 0, []), MALFORMED),
    "a long proposer": (
        envelope(1, "n" * 65, 0, 0, 0, []),
        LimitExceeded("proposer_chars", 65, 64),
    ),
    "a proposer longer than any header": (envelope(1, "n" * 5000, 0, 0, 0, []), MALFORMED),
    "too many operations": (
        envelope(1, "n", 0, 0, 0, [0] * 4097),
        LimitExceeded("batch_operations", 4097, 4096),
    ),
    "too many bytes": (
        envelope(1, "n", 0, 0, 0, [bytes(4 * 2**20)]),
        LimitExceeded("batch_bytes", 4 * 2**20 + 13, 4 * 2**20),
    ),
    "proposer of another type": (envelope(1, b"n", 0, 0, 0, []), MALFORMED),
    "incarnation of another type": (envelope(1, "n", True, 0, 0, []), MALFORMED),  # noqa: FBT003
    "sequence of another type": (envelope(1, "n", 0, 0.0, 0, []), MALFORMED),
    "term of another type": (envelope(1, "n", 0, 0, None, []), MALFORMED),
    "operations are bytes": (envelope(1, "n", 0, 0, 0, b"\x10"), MALFORMED),
    "operations are a map": (envelope(1, "n", 0, 0, 0, {}), MALFORMED),
}


@pytest.mark.parametrize("name", ENVELOPES)
def test_an_invalid_batch_is_refused_with_the_reason(name: str) -> None:
    data, failure = ENVELOPES[name]
    with pytest.raises(Refused) as caught:
        decode_whole(data)
    if failure is MALFORMED:
        assert isinstance(caught.value.failure, Malformed)
    else:
        assert caught.value.failure == failure


def nested(depth: int) -> object:
    value: object = None
    for _ in range(depth):
        value = (value,)
    return value


def test_every_operation_has_a_fingerprint() -> None:
    for operation in OPERATION_SAMPLES.values():
        fingerprint(plain(Idempotent(b"key", 1, operation)))


@pytest.mark.parametrize("depth", [9, 50, 500, 600, 900])
def test_a_value_nested_too_deeply_has_no_fingerprint(depth: int) -> None:
    fingerprint(nested(8))
    with pytest.raises(Refused) as caught:
        fingerprint(nested(depth))
    assert caught.value.failure == Malformed("nested too deeply")
