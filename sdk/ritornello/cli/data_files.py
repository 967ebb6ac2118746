"""Reads the file of a `--file` option, but never more than a cluster can accept."""

import click

_MIB = 1 << 20
CHUNK_BYTES_MAX = 16 * _MIB  # the highest possible value of the cluster's limit `chunk_bytes`


def read_file(file: str) -> bytes:
    """Read a file, or standard input for `-`. Raises `click.UsageError` if it is too large."""
    with click.open_file(file, "rb") as stream:
        content: bytes = stream.read(CHUNK_BYTES_MAX + 1)
    if len(content) > CHUNK_BYTES_MAX:
        raise click.UsageError(
            f"the input has more than {CHUNK_BYTES_MAX // _MIB} MiB. The cluster's limit "
            f"chunk_bytes is 1 MiB by default, and at most {CHUNK_BYTES_MAX // _MIB} MiB: send a "
            "reference to the data instead"
        )
    return content
