"""Warns if two scripts with one folder have functions of the same name.

The server knows a function only by its name, so the scripts take each other's runs. A new name of
the file looks the same, so this is no error.
"""

import inspect
from contextlib import suppress
from pathlib import Path

from ritornello.errors import RitornelloError
from ritornello.functions.backend.declared import declared_files
from ritornello.functions.definition import Definition
from ritornello.functions.log import log
from ritornello.runs.lines import one_line
from ritornello.sessions.client import Client

_NAME_CHARS = 200


def file_of(definition: Definition) -> str | None:
    """The name of the function's file. Its module would not do: a script's is `__main__`."""
    # Not from `sys.modules`, where `__main__` may be a launcher such as cProfile.
    path = getattr(inspect.unwrap(definition.call), "__globals__", {}).get("__file__")
    if not path or path == "<stdin>":
        return None
    return one_line(Path(path).resolve().name)[:_NAME_CHARS]


async def warn_of_namesakes(client: Client, definitions: list[Definition]) -> None:
    """Warn of each function that was last defined in another file.

    Call this before the worker declares its functions, because that overwrites the file names.
    """
    with suppress(RitornelloError):  # the worker's next request reports the error
        last_files = await declared_files(client)
        for definition in definitions:
            current_file = file_of(definition)
            last_file = last_files.get(definition.name)
            if current_file and last_file and current_file != last_file:
                log.warning(
                    "in this folder, the function %s was last defined in %s, and now in %s. Both "
                    "process the same runs: if they are two functions, rename one, or use another "
                    "folder",
                    definition.name,
                    one_line(last_file),
                    current_file,
                    extra={"code": "function_name_reused"},
                )
