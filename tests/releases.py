"""The release whose programs must keep working. `archives.unpack_commit` unpacks its files."""

RELEASE = "fca757fd"  # 0.11.0
