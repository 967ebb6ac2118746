import re
from pathlib import Path

import pytest

from ritornello.functions.core import event_scheduler
from tests.sdk.functions.transcripts.attempt_script import AttemptScript
from tests.sdk.functions.transcripts.script import Script, played

TRANSCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))
DETAILS = sorted(Path(__file__).parent.glob("details/*.txt"))
ATTEMPTS = sorted(Path(__file__).parent.glob("attempts/*.txt"))


@pytest.mark.parametrize("path", TRANSCRIPTS + DETAILS + ATTEMPTS, ids=lambda path: path.stem)
def test_the_core_decides_as_the_transcript_says(path: Path, *, rewrite: bool) -> None:
    script = AttemptScript() if path in ATTEMPTS else Script()
    found = played(path.read_text(encoding="utf-8"), script)
    if rewrite:
        path.write_text(found, encoding="utf-8")
    assert found == path.read_text(encoding="utf-8")


def test_each_rule_has_a_transcript() -> None:
    rules = re.findall(r"^(\d+)\. ", event_scheduler.__doc__ or "", re.MULTILINE)
    assert [int(one.stem[:2]) for one in TRANSCRIPTS] == [*map(int, rules)]
