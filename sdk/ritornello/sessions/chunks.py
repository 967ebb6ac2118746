"""A session's chunks, which can be searched for the text or value that was appended."""

from typing import Any, SupportsIndex
from weakref import WeakKeyDictionary

from ritornello.fields import data_of
from ritornello.values.data import is_structured, is_structured_class
from ritornello.values.lookalikes import UsedClasses
from ritornello.values.readers import reader_of

_used: WeakKeyDictionary[object, dict[int, UsedClasses]] = WeakKeyDictionary()


def classes_of(core: object, theme: int) -> UsedClasses:
    """The classes that a client has used in the sessions of a theme."""
    try:
        return _used[core][theme]
    except KeyError:
        return _used.setdefault(core, {}).setdefault(theme, UsedClasses())


class Chunks(tuple[bytes, ...]):  # noqa: SLOT001 - a tuple can have no slot for `owner`
    """A tuple of bytes whose `in`, `count` and `index` accept all that `append` accepts.

    In a plain tuple, `"paid" in chunks` is silently false, so each retry would pay again.
    """

    owner: tuple[object, int] | None = None  # the arguments for `classes_of`

    def __contains__(self, chunk: object) -> bool:
        return tuple.__contains__(self, self._comparable(chunk))

    def count(self, chunk: object, /) -> int:
        return tuple.count(self, self._comparable(chunk))

    def index(self, chunk: object, /, *bounds: SupportsIndex) -> int:
        return tuple.index(self, self._comparable(chunk), *bounds)

    def __getitem__(self, position: Any) -> Any:  # noqa: ANN401 - a chunk or a slice
        selected = tuple.__getitem__(self, position)
        if isinstance(position, slice):
            selected = Chunks(selected)
            selected.owner = self.owner
        return selected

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
        if self.owner is not None:
            classes_of(*self.owner).add(type(chunk))
        return _Sought(chunk, self._payload())

    def _payload(self) -> bytes | None:
        return None


class ChunksWithPayload(Chunks):
    """No value matches the first chunk: `Paid(id=7)` has the same JSON as `Order(id=7)`."""

    def _payload(self) -> bytes | None:
        return next(iter(self), None)


class _Sought:  # noqa: PLW1641 - it is only compared
    """Equals each chunk that has a value's JSON, or that `saved` would read as that value."""

    def __init__(self, value: Any, payload: bytes | None) -> None:  # noqa: ANN401 - any value
        self._payload = payload
        self._value = value
        self._plain = reader_of(Any).decode(data_of(value))

    def __eq__(self, chunk: object) -> bool:
        if not isinstance(chunk, bytes):
            return NotImplemented
        if chunk is self._payload:
            return False
        try:
            plain = reader_of(Any).decode(chunk)
            if plain == self._plain:
                return True
            if isinstance(plain, dict) and plain and plain.keys().isdisjoint(self._plain):
                return False  # a class whose fields all have defaults would accept any object
            # The chunk may be from a version of the class with fewer or more fields. And each
            # process writes a set in another order.
            return bool(reader_of(type(self._value)).decode(chunk) == self._value)
        except Exception:  # noqa: BLE001 - the chunk is text, or a user's class refuses it
            return False
