"""The release whose programs must keep working. `archives.unpack_commit` unpacks its files."""

VERSION = "0.11.0"
RELEASE = "fca757fd"  # its commit
