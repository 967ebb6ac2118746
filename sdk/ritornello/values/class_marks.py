"""Names the class of saved progress in its chunk, so that `Charged(7)` never reads as `Mailed(7)`.

The mark is the first field of the JSON object: `"$class":"Charged"`. A tab precedes it, which keeps
the JSON valid, and tells the mark from a user's own field of that name.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from ritornello.values.data import is_structured, read
from ritornello.values.kinds import class_of, members_of

_START = b'{\t"$class":"'
_MARK = re.compile(re.escape(_START) + rb'([^"]*)",?')
_CLASSLESS = (Any, object, dict, Mapping)  # these types read an object of any class


def _name_of(kind: object) -> str:
    """Leave out the module, the enclosing function and type arguments, which vary for one class."""
    return getattr(kind, "__qualname__", "").partition("[")[0].rpartition("<locals>.")[2]


def with_mark(chunk: bytes, value: object) -> bytes:
    """Add the mark of a dataclass or model to its chunk, if that is a JSON object."""
    if not is_structured(value) or isinstance(value, dict | list) or not chunk.startswith(b"{"):
        return chunk
    name = _name_of(type(value))
    return _START + name.encode() + (b'"}' if chunk == b"{}" else b'",' + chunk[1:])


def split_mark(chunk: bytes) -> tuple[str | None, bytes]:
    """The name of a chunk's class, if it has one, and the chunk without its mark."""
    mark = _MARK.match(chunk)
    if mark is None:
        return None, chunk
    return mark[1].decode(errors="replace"), b"{" + chunk[mark.end() :]


def read_chunks(chunks: Iterable[bytes], kind: Any, first: int = 0) -> list[Any]:  # noqa: ANN401
    """Decode each chunk as a type. `first` is the number of the first one. Raises ValueError."""
    wanted = getattr(kind, "__name__", kind)
    values = []
    for number, chunk in enumerate(chunks, first):
        what = f"chunk {number}, counted from 0, does not match {wanted}"
        name, json = split_mark(chunk)
        values.append(read(json, kind if name is None else _member_for(name, kind, what), what))
    return values


def _member_for(name: str, kind: Any, what: str) -> Any:  # noqa: ANN401 - any type
    """The member of a type that reads the class of this name. Raises ValueError."""
    members = [(member, class_of(member)) for member in members_of(kind)]
    for member, origin in members:
        if _name_of(origin) == name:
            return member
    for member, origin in members:
        if origin in _CLASSLESS:
            return member

    wanted = " | ".join(_name_of(origin) for _, origin in members)
    raise ValueError(
        f"{what}: its class is {name}. No chunk is skipped, so name all classes in each call: "
        f"[step for step in session.saved({name} | {wanted}) if isinstance(step, {wanted})]"
    )
