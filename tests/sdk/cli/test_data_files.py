"""`--file` reads no more than a cluster can accept."""

import io

import pytest
from click.testing import CliRunner

from ritornello.cli.data_files import CHUNK_BYTES_MAX, read_file
from ritornello.cli.main import ritornello
from ritornello_state.limits import LIMIT_RANGES

pytestmark = pytest.mark.live


class Endless(io.BytesIO):
    def read(self, size=-1):
        if size < 0:
            raise MemoryError
        return bytes(size)


@pytest.mark.parametrize("is_piped", [False, True])
@pytest.mark.parametrize("command", ["new job", "sessions send job/a add", "runs send ship/a paid"])
def test_a_huge_input_is_rejected_with_the_limit(ritornello_server, tmp_path, command, is_piped):
    with (tmp_path / "huge").open("wb") as sparse:
        sparse.truncate(3 * CHUNK_BYTES_MAX)
    file = "-" if is_piped else str(tmp_path / "huge")
    words = ["--url", ritornello_server.url, *command.split(), "--file", file]
    ended = CliRunner().invoke(ritornello, words, input=Endless())
    assert ended.exit_code == 2
    assert "chunk_bytes is 1 MiB by default, and at most 16 MiB" in ended.stderr


def test_the_largest_possible_chunk_is_read(tmp_path):
    size_bytes = LIMIT_RANGES["chunk_bytes"].maximum
    (tmp_path / "chunk").write_bytes(bytes(size_bytes))
    assert len(read_file(str(tmp_path / "chunk"))) == size_bytes
