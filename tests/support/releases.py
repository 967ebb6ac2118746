"""Commits of releases. `archives.unpack_commit` unpacks their files."""

VERSION = "0.12.0"  # the programs of its manual must keep working
RELEASE = "2d1b7aea"  # its workers and nodes can still join a cluster
