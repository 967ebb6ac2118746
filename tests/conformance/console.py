"""The console in a browser. It refuses a change by not offering its button."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from tests.browser.conftest import launch_options
from tests.conformance.cases import Shown
from tests.conformance.door import EXPERT_WORDS, RefusalError
from tests.conformance.stage import Run

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page

_NO_RUN, _NO_BUTTON = "There is no such run", "no button"
_BUTTONS = {
    "unpark": "Unpark",
    "bring_forward": "Bring forward…",
    "cancel": "Cancel the run…",
    "delete": "Delete the run…",
    "erase": "Erase the run…",
}


class Console:
    name = "console"

    def __init__(self, url: str, page: Page) -> None:
        self._url, self._page = url, page
        self._main = page.get_by_role("main")

    def _open(self, place: str, awaited: str) -> None:
        self._page.goto(f"{self._url}/#/nowhere")  # drops the last view, faster than a reload
        self._main.get_by_text("There is no such page").wait_for()
        self._page.goto(f"{self._url}/#/{place}")
        self._main.locator(awaited).first.wait_for()
        self._page.wait_for_function("() => !document.querySelector('.loading')")
        text = self._main.inner_text()
        assert not EXPERT_WORDS.search(text)
        if _NO_RUN in text:
            raise RefusalError(_NO_RUN, text)

    def _open_run(self, run: Run) -> None:
        self._open(f"runs/{run.id}", f".why, :text('{_NO_RUN}')")

    def form_of(self, code: str) -> str:
        return _NO_RUN if code == "run_not_found" else _NO_BUTTON

    def listed(self, run: Run) -> list[str]:
        self._open(f"functions/{run.function}", "h1")  # only for its words
        self._open(f"runs?function={run.function}&key={run.key}", "h1")
        return self._main.locator("tbody .phase").all_text_contents()

    def show(self, run: Run) -> Shown:
        self._open_run(run)
        failures = re.search(r"after (\d+) failure", self._main.locator(".why").inner_text())
        return Shown(
            self._main.locator(".title .phase").text_content(),
            int(failures[1]) if failures else 0,
            "".join(self._main.get_by_label("Last failure").locator("p").all_inner_texts()),
        )

    def _lines(self) -> list[Locator]:
        number = self._page.locator(".number", has_text=re.compile(r"\d"))
        return self._main.locator(".waterfall li").filter(has=number).all()

    def _names(self) -> list[str]:
        words = (one.locator(".what").inner_text().split()[-1] for one in self._lines())
        return ["sleep" if one == "Sleeping" else one for one in words]

    def steps(self, run: Run) -> list[str]:
        self._open_run(run)
        return self._names()

    def change(self, run: Run, verb: str, to: int | str | None) -> object:
        self._open_run(run)
        title = _BUTTONS[verb] if to is None else self._way_to_rewind(to)
        button = self._main.get_by_role("button", name=title, exact=True)
        if not button.count():
            raise RefusalError(_NO_BUTTON, title)
        with self._page.expect_response(lambda one: one.request.method != "GET") as answer:
            button.click()
            if title.endswith("…"):
                self._page.get_by_role("dialog").locator(".primary").click()
        assert answer.value.ok
        return None

    def _way_to_rewind(self, to: int | str) -> str:
        """Unfold the last step to keep. Returns the title of its button."""
        names = self._names()
        number = names.index(to) if to in names else to
        if number in range(1, len(names) + 1):
            line = self._lines()[number - 1]
            line.locator("summary").click()
            line.locator(".content").wait_for()
        return f"Rewind to step {number}…" if number else "Rewind to the start…"


@contextmanager
def console(url: str) -> Iterator[Console]:
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - only for this door

    with sync_playwright() as playwright, playwright.chromium.launch(**launch_options()) as browser:
        page, errors = browser.new_page(), []
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield Console(url, page)
        assert not errors
