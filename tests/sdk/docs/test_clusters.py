"""Follow the page about several clusters, with two servers."""

from pathlib import Path

import pytest

from tests.api.servers import in_a_thread, server
from tests.sdk.docs.pages import PAGES, run, sections

pytestmark = pytest.mark.live


async def test_the_page_about_clusters_can_be_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("RITORNELLO_URL", "RITORNELLO_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    folder = tmp_path / "folder"
    folder.mkdir()
    monkeypatch.chdir(folder)
    blocks = [block for section in sections(PAGES / "clusters.md") for block in section.blocks]
    with (
        in_a_thread(server(tmp_path / "one")) as one,
        in_a_thread(server(tmp_path / "two")) as two,
    ):
        changes = {"http://127.0.0.1:7601": one.url, "http://127.0.0.1:7602": two.url}
        await run(blocks, {"__name__": "__main__"}, changes)
