"""Read settings as the server does, but without this machine's environment."""

import re
from collections.abc import Mapping
from pathlib import Path

import pytest

from ritornello_api.settings import Reading, ServerSettings, SettingsProblems, build, read_sources
from ritornello_api.settings.table import TABLE


def read(
    flags: Mapping[str, str | bool] | None = None,
    environment: Mapping[str, str] | None = None,
    file: Path | None = None,
) -> Reading:
    return read_sources(flags or {}, environment or {}, file)


def built(**flags: str | bool) -> ServerSettings:
    return build(read(flags))


def problems(reading: Reading) -> list[str]:
    """All errors as a user sees them, but with file names instead of paths."""
    with pytest.raises(SettingsProblems) as refused:
        build(reading)
    assert str(refused.value) == "\n".join(map(str, refused.value.problems))
    return [re.sub(r"/\S*/(?=[\w.-]+)", "", str(one)) for one in refused.value.problems]


def names_in(text: str) -> list[str]:
    """The flags and settings that an error or a warning names, in order and without repeats."""
    words = re.findall(r"--[a-z-]+|\w+\.\w+", text)
    settings = {one.full_name for one in TABLE}
    return [word for word in dict.fromkeys(words) if word in settings or word.startswith("--")]


def problem(reading: Reading) -> str:
    (only,) = problems(reading)
    return only
