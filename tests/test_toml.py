"""Each reader of TOML names a character that people cannot see."""

import pytest

from ritornello.cli import contexts
from ritornello_api.security.errors import FileError
from ritornello_api.security.tokens_file import parse_file
from tests.api.settings.test_sources import problem, read


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ('name =\xa0"a"\n', "column 7 of that line has U+00A0 (no-break space)"),
        ("flag = tr\u200bue\r\n", "U+200B (zero width space)"),
        ('name = "K\xf6ln\u201d\n', "U+201D (right double quotation mark)"),
        ('name = "a\u201d', "U+201D"),
        ("n\u0430me = 1\n", "U+0430 (cyrillic small letter a)"),
        ("name =\tK\xf6ln\n", None),
    ],
)
def test_an_odd_character_is_named(tmp_path, line, named):
    path = tmp_path / "file.toml"
    path.write_bytes(f"# a dash \u2013 in a comment\n{line}".encode())
    with pytest.raises(contexts.ContextError) as of_contexts:
        contexts.load(path)
    with pytest.raises(FileError) as of_tokens:
        parse_file(str(path), path.read_bytes())
    for said in (str(of_contexts.value), str(of_tokens.value), problem(read(file=path))):
        assert named in said if named else "U+" not in said
