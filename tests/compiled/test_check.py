"""`make lint` refuses modules that mypyc would compile wrongly."""

from pathlib import Path
from textwrap import dedent

import pytest

from compiled.check import check

REFUSED = {
    "async def work(): ...": "1: compiled coroutines raise exceptions of other coroutines",
    "import msgspec\nclass Frame(msgspec.Struct): ...": "2: msgspec finds no fields in Frame",
    """
    @dataclass(frozen=True)
    class Child(Parent): ...
    """: "3: the compiled dataclass Child can lose defaults that it inherits",
    """
    class Member:
        def __init__(self, names):
            self.others: tuple[str, ...] = ()
            self.adopt(names)
            self.log = Log(self.others)
    """: "6: compiled code expects that self.others is as line 4 has set it",
    """
    class Member:
        def find(self):
            self.leader = None
            self.ask()
            return self.leader
    """: "6: compiled code expects that self.leader is as line 4 has set it",
    """
    def resume(self):
        def answered(): ...
        self.check(lambda: answered())
    """: "4: a nested function that uses answered is in a reference cycle",
    "copies = (unpack(row) for row in rows)": "1: a compiled generator expression is a list",
    "chain(first, (unpack(row) for row in rows))": "1: a compiled generator expression is a list",
}
ACCEPTED = [
    "first, last = (row.id for row in rows)",
    "print(*(row.id for row in rows), any(row.is_late for row in rows))",
    """
    def resume(self):
        def answered(): ...
        def known(then): then()
        self.check(partial(known, answered))
    """,
    """
    @dataclass
    class Limits:
        size: int = 3
    """,
    """
    class Member:
        def __init__(self, names):
            self.others: tuple[str, ...] = ()
            self.leader: str | None = None
            self.adopt(names)
    """,
    """
    def reset(self):
        self.leader = None
        self.leader = self.ask()
        return self.leader
    """,
]


def found(root: Path, **sources: str) -> str:
    """What the check says about `ritornello_state.hot` beside other modules."""
    folder = root / "state" / "ritornello_state"
    folder.mkdir(parents=True)
    for name, source in sources.items():
        (folder / f"{name}.py").write_text(dedent(source))
    return "\n".join(check(["ritornello_state.hot"], root))


@pytest.mark.parametrize("source", REFUSED)
def test_what_would_be_compiled_wrongly_is_refused(tmp_path: Path, source: str) -> None:
    text = found(tmp_path, hot=source)
    assert text.startswith(f"state/ritornello_state/hot.py:{REFUSED[source]}")
    assert text.endswith("change the code, or remove the module from compiled/modules.txt")


@pytest.mark.parametrize("source", ACCEPTED)
def test_other_code_is_accepted(tmp_path: Path, source: str) -> None:
    assert found(tmp_path, hot=source) == ""


@pytest.mark.parametrize(
    "source",
    [
        "from ritornello_state.hot import Ledger\nclass Mine(Ledger): ...",
        "from ritornello_state import Ledger as Theirs\nclass Mine(Theirs): ...",
        "from ritornello_state import hot\nclass Mine(hot.Ledger): ...",
        "import ritornello_state.hot\nclass Mine(ritornello_state.hot.Ledger): ...",
    ],
)
def test_an_interpreted_class_cannot_inherit_from_a_compiled_one(
    tmp_path: Path, source: str
) -> None:
    text = found(tmp_path, hot="class Ledger: ...", cold=source)
    assert "cold.py:2: an interpreted class cannot inherit from Ledger" in text


def test_classes_of_other_packages_may_have_the_same_name(tmp_path: Path) -> None:
    source = "from accounting import Ledger\nclass Mine(Ledger): ..."
    assert found(tmp_path, hot="class Ledger: ...", cold=source) == ""
