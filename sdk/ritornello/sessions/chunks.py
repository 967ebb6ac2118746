"""A session's chunks, which can be searched for the text or value that was appended."""

from collections.abc import Callable
from typing import Any, SupportsIndex

from ritornello.fields import data_of
from ritornello.values.class_marks import class_name_of, split_mark
from ritornello.values.data import is_structured, is_structured_class, read


class Chunks(tuple[bytes, ...]):
    """A tuple of bytes whose `in`, `count` and `index` accept all that `append` accepts.

    In a plain tuple, `"paid" in chunks` is silently false, so each retry would pay again.
    """

    __slots__ = ()

    def __contains__(self, chunk: object) -> bool:
        return tuple.__contains__(self, self._comparable(chunk))

    def count(self, chunk: object, /) -> int:
        return tuple.count(self, self._comparable(chunk))

    def index(self, chunk: object, /, *bounds: SupportsIndex) -> int:
        return tuple.index(self, self._comparable(chunk), *bounds)

    def __getitem__(self, position: Any) -> Any:  # noqa: ANN401 - a chunk or a slice
        selected = tuple.__getitem__(self, position)
        return Chunks(selected) if isinstance(position, slice) else selected

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a plain tuple, because the reader may not have this class."""
        return tuple, (tuple(self),)

    def _comparable(self, chunk: object) -> object:
        if isinstance(chunk, str):
            return chunk.encode(errors="surrogatepass")
        if isinstance(chunk, type) and is_structured_class(chunk):
            raise TypeError(f"search for a value, or call session.saved({chunk.__name__})")
        if isinstance(chunk, bytes) or not is_structured(chunk):
            return chunk
        return _Sought(chunk, self._payload())

    def _payload(self) -> bytes | None:
        return None


class ChunksWithPayload(Chunks):
    """No value matches the first chunk: `Paid(id=7)` has the same JSON as `Order(id=7)`."""

    __slots__ = ()

    def _payload(self) -> bytes | None:
        return next(tuple.__iter__(self), None)


def _reading(method: Callable[..., Any]) -> Any:  # noqa: ANN401 - any method of a tuple
    def call(self: WatchedChunks, /, *args: object) -> object:
        self.on_read()
        return method(self, *args)

    return call


class WatchedChunks(ChunksWithPayload):
    """Chunks with an unread second payload. They tell a search from a use that may read it."""

    on_search: Callable[[object], None]  # gets an object that equals the sought chunk
    on_read: Callable[[], object]

    __add__ = _reading(tuple.__add__)
    __eq__ = _reading(tuple.__eq__)
    __getitem__ = _reading(Chunks.__getitem__)
    __hash__ = _reading(tuple.__hash__)
    __iter__ = _reading(tuple.__iter__)
    __len__ = _reading(tuple.__len__)
    __ne__ = _reading(tuple.__ne__)

    def _comparable(self, chunk: object) -> object:
        sought = super()._comparable(chunk)
        self.on_search(sought)
        return sought


class _Sought:  # noqa: PLW1641 - it is only compared
    """Equals each chunk that has a value's JSON, or that `saved` would read as that value."""

    def __init__(self, value: Any, payload: bytes | None) -> None:  # noqa: ANN401 - any value
        self._payload = payload
        self._value = value
        self._class_name = class_name_of(value)
        self._plain = read(data_of(value), Any, "the value")

    def __eq__(self, chunk: object) -> bool:
        if not isinstance(chunk, bytes):
            return NotImplemented
        class_name, json = split_mark(chunk)
        is_other_class = class_name and self._class_name and class_name != self._class_name
        if chunk is self._payload or is_other_class:
            return False
        try:
            return self._matches(json, is_marked=class_name is not None)
        except Exception:  # noqa: BLE001 - the chunk is text, or a user's class refuses it
            return False

    def _matches(self, json: bytes, *, is_marked: bool) -> bool:
        plain = read(json, Any, "the chunk")
        if _has_bool_for_number(plain, self._plain):
            return False
        if plain == self._plain:
            return True

        is_unrelated = isinstance(plain, dict) and plain and plain.keys().isdisjoint(self._plain)
        if is_unrelated and not is_marked:
            return False  # a class whose fields all have defaults would accept any object
        # The chunk may be from a version of the class with fewer or more fields. And each process
        # writes a set in another order.
        return bool(read(json, type(self._value), "the chunk") == self._value)


def _has_bool_for_number(one: object, other: object) -> bool:
    """Whether a part of two JSON values is equal only because `True == 1` in Python."""
    if isinstance(one, dict) and isinstance(other, dict):
        return any(_has_bool_for_number(one[key], other[key]) for key in one.keys() & other.keys())
    if isinstance(one, list) and isinstance(other, list):
        return any(map(_has_bool_for_number, one, other))
    return one == other and isinstance(one, bool) != isinstance(other, bool)
