"""The page docs/http.md is complete. `tests/sdk/docs` runs its examples."""

from ritornello_api.routes.table import ROUTES
from tests.sdk.docs.pages import ROOT

PAGE = ROOT / "docs" / "http.md"


def test_the_page_has_all_routes() -> None:
    _, table = PAGE.read_text(encoding="utf-8").split("## All routes")
    for route in ROUTES:
        path, _, verb = route.path.partition("{id}/")
        if route.path != "/openapi.json" and "{key}" not in path:
            assert f"`{verb}`" in table if verb else path in table, route.path
