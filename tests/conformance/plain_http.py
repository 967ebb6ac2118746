"""The routes for runs, as curl uses them."""

from typing import Any

from tests.conformance.cases import Shown
from tests.conformance.door import RefusalError, name_of, shown
from tests.conformance.stage import Run, request


class Http:
    name = "http"

    def __init__(self, url: str) -> None:
        self._url = url

    def _ask(self, method: str, path: str, fields: object = None) -> Any:
        answer = request(self._url, method, f"/v1/runs{path}", fields)
        if "code" in answer:
            raise RefusalError(answer["code"], answer["detail"])
        return answer

    def form_of(self, code: str) -> str:
        return code

    def listed(self, run: Run) -> list[str]:
        query = f"?function={run.function}&key={run.key}&ended="
        pages = (self._ask("GET", query + ended) for ended in ("false", "true"))
        return [one["phase"] for page in pages for one in page["runs"]]

    def show(self, run: Run) -> Shown:
        return shown(self._ask("GET", f"/{run.id}"))

    def steps(self, run: Run) -> list[str]:
        return [*map(name_of, self._ask("GET", f"/{run.id}/steps")["steps"])]

    def change(self, run: Run, verb: str, to: int | str | None) -> object:
        fields = {} if to is None else {"step" if isinstance(to, str) else "to": to}
        if verb == "delete":
            return self._ask("DELETE", f"/{run.id}")
        return self._ask("POST", f"/{run.id}/{verb}", fields)
