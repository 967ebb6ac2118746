"""The functions of the soak. Their workers run in its folder."""

import secrets
from pathlib import Path

import ritornello

KEEP_S = 120  # with the default, no result would expire for a day
EFFECTS = "effects.txt"


def draw() -> str:
    return secrets.token_hex(8)


def use(key: str, token: str) -> None:
    """If the cluster loses the step `draw`, the file gets two tokens for one key."""
    with Path(EFFECTS).open("a") as file:
        file.write(f"{key} {token}\n")


class Functions:
    def __init__(self, app: ritornello.App) -> None:
        @app.function(keep=KEEP_S)
        async def steps(key: str) -> str:
            token = await app.step(draw)
            await app.step(use, key, token)
            return token

        @app.function(keep=KEEP_S)
        async def parent(key: str) -> str:
            await app.sleep(1)
            child = await steps.start(key)
            return await child.result()

        @app.function(keep=KEEP_S)
        async def collect() -> list[int]:
            found = []
            while (one := await app.receive("part")) != "last":
                found.append(one)
            return found

        self.steps, self.parent, self.collect = steps, parent, collect
