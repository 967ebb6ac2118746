"""Files that can be read only once."""

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def piped(content: bytes) -> Iterator[str]:
    """The path of a pipe with this content, as from `<(command)` in a shell."""
    reading, writing = os.pipe()
    os.write(writing, content)
    os.close(writing)
    try:
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)
