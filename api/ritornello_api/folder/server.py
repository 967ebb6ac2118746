"""A single node in the current directory, which ends with the last program that has used it.

Programs use a Unix socket, because another user could take over the port of a dead server.
"""

import asyncio
from pathlib import Path

from ritornello_api.main import settings_or_exit
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.security.tokens import hash_token, new_token
from ritornello_api.server import Server, serve
from ritornello_api.settings.kinds import to_toml
from ritornello_api.settings.sources import DEFAULT, read_sources
from ritornello_api.settings.table import SETTINGS
from ritornello_api.telemetry import logs
from ritornello_cluster import Address

_SOCKET = Path("server.sock")  # relative, because the path of a socket has at most 103 bytes
_SETTINGS = Path("server.toml")
_TOKEN = Path("console.token")
_HASHES = Path("console.hash")
_DEFAULTS: dict[str, str | int] = {
    "http.bind": "127.0.0.1:0",
    "http.drain_ms": 500,
    "operation.log_format": "console",
}
_POLL_S = 0.25
# The server ends after this many idle polls. The delay lets consecutive commands, or a program
# that restarts, keep their server.
_IDLE_POLLS = 8


def main() -> int:
    """Run the server. Returns the exit status."""
    if not _SETTINGS.exists():
        _SETTINGS.write_text(
            "".join(f"{name} = {to_toml(value)}\n" for name, value in _DEFAULTS.items())
        )

    # Each start makes a new token, because another user may listen at an old console's port.
    token = new_token()
    _TOKEN.unlink(missing_ok=True)  # A copied folder's old file may be readable by others.
    _TOKEN.write_text(f"{token}\n")
    entry = f'name = "owner"\nhash = "{hash_token(token)}"\nscopes = ["admin"]'
    _HASHES.write_text(f"[[tokens]]\n{entry}\n")

    # The paths are relative, because the folder may be moved while its server runs. With absolute
    # paths, the server could then write into another folder that is created at the old path.
    flags = {"node_data_directory": ".", "http_tokens_file": str(_HASHES)}
    # Ignore environment variables: any of the folder's programs may have started the server.
    reading = read_sources(flags, {}, _SETTINGS)
    for name, value in _DEFAULTS.items():
        if reading.values[name].origin == DEFAULT:
            reading.set(SETTINGS[name], "the default of a folder", value, is_typed=True)

    settings = settings_or_exit(reading)
    operation = settings.operation
    logs.configure(operation.log_format, operation.log_level, settings.node.node_id)
    return serve(settings, FolderServer)


class FolderServer(Server):
    """Programs use a private Unix socket. The TCP port is for the console."""

    async def run(self) -> ExitStatus:
        self._idle_polls = 0
        self._listen()
        self._tasks.append(asyncio.create_task(self._leave_when_unused()))
        return await super().run()

    def _listen(self) -> None:
        if self._listener is None or not self._is_serving:
            return
        self.front.owner_token = _TOKEN.read_text().strip()
        scheme = "http" if self.settings.http.tls_key_file is None else "https"
        Path("console.url").write_text(f"{scheme}://{Address(*self.addresses[0])}\n")
        _SOCKET.unlink(missing_ok=True)
        self._listener.listen_for_owner(str(_SOCKET), self._note_program)

    def _note_program(self) -> None:
        self._idle_polls = 0

    async def _leave_when_unused(self) -> None:
        while self._idle_polls < _IDLE_POLLS and _SOCKET.exists():  # noqa: ASYNC240 - it may be deleted
            is_used = self._listener is not None and self._listener.has_owner
            self._idle_polls = 0 if is_used else self._idle_polls + 1
            await asyncio.sleep(_POLL_S)
            if self._idle_polls == _IDLE_POLLS:
                await self.gateway.scrub()  # Scrub before the stop, which has a time limit.
        _SOCKET.unlink(missing_ok=True)  # noqa: ASYNC240 - newcomers wait for the next server
        self.leave(ExitStatus.STOPPED, "no program uses its folder")
