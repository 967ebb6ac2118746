"""Constants and sessions of the tests with faults."""

from ritornello import Client, Session

THEME = 7
TOO_LARGE = bytes(1_100_000)  # above the size limit of a chunk


async def resumed(client: Client, session: Session) -> Session:
    return await client.resume(session.id, session.epoch)
