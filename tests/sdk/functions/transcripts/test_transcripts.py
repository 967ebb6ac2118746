import re
from pathlib import Path

import pytest

from ritornello.functions.core import order
from tests.sdk.functions.transcripts.script import played

TRANSCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))
DETAILS = sorted(Path(__file__).parent.glob("details/*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS + DETAILS, ids=lambda path: path.stem)
def test_order_decides_as_the_transcript_says(path: Path, *, rewrite: bool) -> None:
    found = played(path.read_text(encoding="utf-8"))
    if rewrite:
        path.write_text(found, encoding="utf-8")
    assert found == path.read_text(encoding="utf-8")


def test_each_rule_has_a_transcript() -> None:
    rules = re.findall(r"^(\d+)\. ", order.__doc__ or "", re.MULTILINE)
    assert [int(one.stem[:2]) for one in TRANSCRIPTS] == [*map(int, rules)]
