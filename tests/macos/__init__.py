import sys

import pytest

only_linux = pytest.mark.skipif(sys.platform != "linux", reason="macOS lacks what this tests")

# The functions of `os` that the journal's syncs and writes reach, also in the imitation.
DATA_SYNC = "fdatasync" if sys.platform == "linux" else "fsync"
WRITE = "pwritev" if sys.platform == "linux" else "pwrite"
