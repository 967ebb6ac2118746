"""A session's chunks, which can be searched for the text or JSON that was appended."""

from collections.abc import Callable
from typing import Any, SupportsIndex

from ritornello.fields import data_of
from ritornello.values.class_marks import split_mark
from ritornello.values.data import is_structured_class, read


class Chunks(tuple[bytes, ...]):
    """A tuple of bytes whose `in`, `count` and `index` accept text, dicts and lists.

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
        if isinstance(chunk, dict | list):
            return _Sought(chunk, self._payload())
        # After a rename of the class, a search would miss its chunks, and the work would repeat.
        kind = chunk if isinstance(chunk, type) else type(chunk)
        if is_structured_class(kind):
            raise TypeError(
                f"cannot search the chunks for a {kind.__name__}: search "
                f"session.saved({kind.__name__}) instead, and name each class that you append"
            )
        return chunk

    def _payload(self) -> bytes | None:
        return None


class ChunksWithPayload(Chunks):
    """No dict or list matches the first chunk, because the payload is no progress."""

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
    """Equals each chunk that has the JSON of a dict or list, in any order of its keys."""

    def __init__(self, value: Any, payload: bytes | None) -> None:  # noqa: ANN401 - any JSON
        self._payload = payload
        self._plain = read(data_of(value), Any, "the value")

    def __eq__(self, chunk: object) -> bool:
        if not isinstance(chunk, bytes) or chunk is self._payload:
            return False
        try:
            plain = read(split_mark(chunk)[1], Any, "the chunk")
        except ValueError:  # the chunk is text
            return False
        return plain == self._plain and not _has_bool_for_number(plain, self._plain)


def _has_bool_for_number(one: object, other: object) -> bool:
    """Whether a part of two JSON values is equal only because `True == 1` in Python."""
    if isinstance(one, dict) and isinstance(other, dict):
        return any(_has_bool_for_number(one[key], other[key]) for key in one.keys() & other.keys())
    if isinstance(one, list) and isinstance(other, list):
        return any(map(_has_bool_for_number, one, other))
    return one == other and isinstance(one, bool) != isinstance(other, bool)
