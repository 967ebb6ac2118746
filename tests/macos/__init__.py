import sys

# The function of `os` that a sync of a file's data reaches, also in the imitation.
DATA_SYNC = "fdatasync" if sys.platform == "linux" else "fsync"
