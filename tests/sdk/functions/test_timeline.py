"""The Python client and the web console number the entries of a run's timeline in the same way.

`tests/browser/test_modules.py` reads the same journals.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from ritornello.functions.views.repairs import rewinding
from ritornello.functions.views.timeline import status_of, steps_of
from tests.sdk.functions.generator.cluster import Session

# Entries of `timeline`: number, name, and how many records are left after a rewind to the entry.
TIMELINES = json.loads((Path(__file__).parent / "timelines.json").read_text())


@pytest.mark.parametrize("case", TIMELINES.values(), ids=TIMELINES)
def test_a_timeline_has_the_same_numbers_as_in_the_console(case: dict[str, Any]) -> None:
    chunks = [json.dumps(one).encode() for one in ({"function": "ship"}, *case["records"])]
    view = Session(
        "1", 1, None, chunks[0], chunks, created_ms=0, updated_ms=0, phase="active"
    ).view()
    found = [
        [one.number, one.label or one.name or one.kind, rewinding(view, one.number).records[0]]
        for one in steps_of(view)
    ]
    assert [[*entry, kept.rewind] for *entry, kept in found] == case["timeline"]
    assert status_of(view).step == case.get("busy", "")
