"""A session's chunks, which can be searched for the text that was appended."""

from typing import Any, SupportsIndex


class Chunks(tuple[bytes, ...]):
    """A tuple of bytes whose `in`, `count` and `index` also accept text, as UTF-8.

    In a plain tuple, `"paid" in chunks` is silently false, so each retry would pay again.
    """

    __slots__ = ()

    def __contains__(self, chunk: object) -> bool:
        return tuple.__contains__(self, _encode(chunk))

    def count(self, chunk: object, /) -> int:
        return tuple.count(self, _encode(chunk))

    def index(self, chunk: object, /, *bounds: SupportsIndex) -> int:
        return tuple.index(self, _encode(chunk), *bounds)

    def __getitem__(self, position: Any) -> Any:  # noqa: ANN401 - a chunk or a slice
        selected = tuple.__getitem__(self, position)
        return Chunks(selected) if isinstance(position, slice) else selected

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a plain tuple, because the reader may not have this class."""
        return tuple, (tuple(self),)


def _encode(chunk: object) -> object:
    return chunk.encode(errors="surrogatepass") if isinstance(chunk, str) else chunk
