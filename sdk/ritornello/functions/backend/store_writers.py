"""Markers that tell a clean-up whose large values are in a function's folder.

A clean-up sees only the runs of its own cluster. And on a disk that ignores case, the functions
`ship` and `Ship` share a folder. So each writer leaves a file in `ship/.writers/`.
"""

from functools import lru_cache
from hashlib import sha256

import msgspec

from ritornello.functions.backend.stores import WRITERS, Store


class _Writer(msgspec.Struct):
    cluster: str
    function: str


@lru_cache(1024)  # once per process, because some services limit the writes to one name
def leave_marker(store: Store, cluster: str, function: str) -> None:
    marker = msgspec.json.encode(_Writer(cluster, function))
    store.put(f"{function}/{WRITERS}/{sha256(marker).hexdigest()[:16]}.json", marker)


def functions_in(store: Store, folder: str, cluster: str) -> set[str]:
    """The functions that have written to a folder. Raises ValueError if another cluster has."""
    functions = set()
    for name, _ in store.files(f"{folder}/{WRITERS}"):
        path = f"{folder}/{WRITERS}/{name}"
        if not name.endswith(".json") or (marker := store.get(path)) is None:
            continue
        writer = msgspec.json.decode(marker, type=_Writer)
        if writer.cluster != cluster:
            raise ValueError(
                f"cannot clean up {folder} in {store}, because another cluster has written large "
                "values there: give each cluster its own store. If that cluster is gone, as after "
                f"a restore, delete {path}"
            )
        functions.add(writer.function)
    return functions
