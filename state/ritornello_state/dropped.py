"""The result of an end that leaves messages behind. mypyc cannot compile a subclass of int."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    # Compiled code converts whatever it knows as an int to a plain int, without the attributes.
    _Revision = object
else:
    _Revision = int


class Dropped(_Revision):
    """Result of Remove and Finish, if the session had messages that no verdict covered.

    It is the revision, like their usual result. It is also the pair `revision, dropped_messages`.
    """

    __match_args__ = ("revision", "dropped_messages")
    _fields = __match_args__

    revision: int
    dropped_messages: int
    resent_messages: int  # these went to the next session with the key; counted from level 13 on

    def __new__(cls, revision: int, dropped_messages: int, resent_messages: int = 0) -> Dropped:  # noqa: PYI034
        self = super().__new__(cls, revision)  # type: ignore[call-arg]
        self.revision = revision
        self.dropped_messages = dropped_messages
        self.resent_messages = resent_messages
        return self

    def __getnewargs__(self) -> tuple[int, int, int]:
        return self.revision, self.dropped_messages, self.resent_messages

    def __iter__(self) -> Iterator[int]:
        return iter((self.revision, self.dropped_messages))

    def __len__(self) -> int:
        return len(self._fields)

    def __getitem__(self, position: int) -> int:
        return tuple(self)[position]

    def _asdict(self) -> dict[str, int]:
        return dict(zip(self._fields, self, strict=True))

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Dropped):
            return self.__getnewargs__() == other.__getnewargs__()
        return other in (self.revision, tuple(self))

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self.revision)

    def __str__(self) -> str:
        return str(self.revision)

    def __repr__(self) -> str:
        resent = f", resent_messages={self.resent_messages}" if self.resent_messages else ""
        counts = f"dropped_messages={self.dropped_messages}{resent}"
        return f"Dropped(revision={self.revision}, {counts})"
