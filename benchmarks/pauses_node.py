"""Runs `ritornello-server`, and prints the CPU time of each long turn of its event loop."""

import asyncio
import sys
import time

from ritornello_api import __main__ as program
from ritornello_api import server
from ritornello_api.commands.child import end_with

PREFIX = "long turn: "
_BEAT_S = 0.001
_LONG_S = 0.005


class _WatchedServer(server.Server):
    async def start(self) -> None:
        await super().start()
        _beat(time.thread_time())


def _beat(last_s: float) -> None:
    now_s = time.thread_time()
    if now_s - last_s > _LONG_S:
        print(f"{PREFIX}{now_s - last_s}", flush=True)
    asyncio.get_running_loop().call_later(_BEAT_S, _beat, now_s)


if __name__ == "__main__":
    end_with(int(sys.argv.pop(1)))
    server.Server = _WatchedServer  # type: ignore[misc]
    program.main()
