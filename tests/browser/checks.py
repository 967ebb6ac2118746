"""What several tests ask a page or its server."""

from ritornello_api.schemas.identifiers import theme_number
from tests.support.waiting import until

TOO_WIDE = "document.documentElement.scrollWidth > innerWidth"
CUT_OFF = """() => [...document.querySelectorAll(".scroll, .warnings li")]
    .filter((one) => one.scrollWidth > one.clientWidth).length"""


async def declared(running, name: str) -> None:
    await until(lambda: running.front.gateway.is_declared(theme_number(name)))
