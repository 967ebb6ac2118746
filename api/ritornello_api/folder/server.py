"""A single node in the current directory, which ends with the last program that has used it.

Programs use a Unix socket, because another user could take over the port of a dead server. The
server watches their process ids: a shared lock would be inherited by forks that never use it.
"""

import asyncio
import socket
import struct
from pathlib import Path

from ritornello_api.main import settings_or_exit
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.security.tokens import hash_token, new_token
from ritornello_api.server import Server, serve
from ritornello_api.settings.sources import read_sources
from ritornello_api.telemetry import logs
from ritornello_cluster import Address

_SOCKET = Path("server.sock")  # relative, because the path of a socket has at most 107 bytes
_SETTINGS = Path("server.toml")
_TOKEN = Path("console.token")
_HASHES = Path("console.hash")
_FIRST_SETTINGS = (
    'http.bind = "127.0.0.1:0"\nhttp.drain_ms = 500\noperation.log_format = "console"\n'
)
_CREDENTIALS = struct.Struct("iII")  # process, user and group
_LOOK_S = 0.25
_IDLE_LOOKS = 8  # so that commands in a row, or a program that restarts, keep their server


def main() -> int:
    """Run the server. Returns the exit status."""
    if not _SETTINGS.exists():
        _SETTINGS.write_text(_FIRST_SETTINGS)
    token = new_token()  # each time, because another user may listen at an old console's port
    _TOKEN.unlink(missing_ok=True)  # in a copy of the folder, others may be able to read it
    _TOKEN.write_text(f"{token}\n")
    entry = f'name = "owner"\nhash = "{hash_token(token)}"\nscopes = ["admin"]'
    _HASHES.write_text(f"[[tokens]]\n{entry}\n")
    # Relative, so that the server of a moved folder never writes into a new one at the old path.
    flags = {"node_data_directory": ".", "http_tokens_file": str(_HASHES)}
    # Without variables, because it is chance which program has started the server.
    settings = settings_or_exit(read_sources(flags, {}, _SETTINGS))
    operation = settings.operation
    logs.configure(operation.log_format, operation.log_level, settings.node.node_id)
    return serve(settings, FolderServer)


class FolderServer(Server):
    """Programs use a Unix socket, which says who they are. The TCP port is for the console."""

    async def run(self) -> ExitStatus:
        self._programs: dict[int, bytes | None] = {}  # start times, by process id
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

    def _note_program(self, accepted: socket.socket) -> None:
        peer = accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        process, _, _ = _CREDENTIALS.unpack(peer)
        self._programs[process] = _start_of(process)

    async def _leave_when_unused(self) -> None:
        idle = 0
        while idle < _IDLE_LOOKS and _SOCKET.exists():  # noqa: ASYNC240 - it may be deleted
            idle = 0 if self._programs else idle + 1
            self._programs = {one: at for one, at in self._programs.items() if self._lives(one)}
            await asyncio.sleep(_LOOK_S)
            if idle == _IDLE_LOOKS:
                await self.gateway.scrub()  # here, because a stop has a time limit
                if self._programs:
                    idle = 0
        _SOCKET.unlink(missing_ok=True)  # noqa: ASYNC240 - newcomers wait for the next server
        self.leave(ExitStatus.STOPPED, "no program uses its folder")

    def _lives(self, process: int) -> bool:
        start = self._programs[process]
        if start is None:  # a process of another container is invisible
            return bool(self.front.connections)
        return start == _start_of(process)


def _start_of(process: int) -> bytes | None:
    """The start time of a process, which tells it from a later one with its id. None if dead."""
    try:
        fields = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    return None if fields[0] == b"Z" else fields[19]  # fields 3 and 22 of proc_pid_stat(5)
