"""Finding an app by its name, and the errors if no app is found."""

from pathlib import Path

import pytest

from ritornello.cli.app_loader import BrokenModuleError, NoAppError, find

pytestmark = pytest.mark.usefixtures("_in_tmp_path")

SHOP = """
import ritornello

app = ritornello.App()
{empty} = ritornello.App()
client = ritornello.Client()

@app.function
async def ship(order: str) -> None: ...
"""


def test_an_app_is_found_by_module_and_attribute() -> None:
    Path("a_shop").mkdir()
    Path("a_shop/tasks.py").write_text(SHOP.format(empty="app.inner"))
    for name in ("a_shop.tasks:app", "a_shop.tasks"):
        found, app = find(name)
        assert found == "a_shop.tasks:app"
        assert [one.name for one in app._definitions] == ["ship"]


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("no_shop:app", "there is no module no_shop in {here}, or"),
        ("a_shop.py", "write a_shop, not a_shop.py"),
        ("./a_shop.py:app", "write a_shop:app, not ./a_shop.py:app"),
        ("src/a_shop.py:app", "write src.a_shop:app, not src/a_shop.py:app"),
        ("{here}/a_shop.py", "write a_shop, not {here}/a_shop.py"),
        ("../a_shop.py", "write a_shop, not ../a_shop.py, and run the command in .."),
        ("a_shop/", "write a_shop, not a_shop/"),
        ("a_shop.app", "write a_shop:app, not a_shop.app"),
        ("a_shop.ap", "there is no module a_shop.ap in {here}, or"),
        ("a-shop.py", "'a-shop.py' is not a module name, such as 'shop'"),
        (
            "a_shop:ap",
            "a_shop ({here}/a_shop.py) has no ap; did you mean a_shop:app or a_shop:none?",
        ),
        ("a_shop", "a_shop ({here}/a_shop.py) has several apps: choose a_shop:app or a_shop:none"),
        ("a_shop:client", "a_shop:client is a Client, not a ritornello.App"),
        ("a_shop:none", "a_shop:none has no functions: define one with @none.function."),
        ("an_empty_one", "an_empty_one ({here}/an_empty_one.py) has no app: create one with"),
    ],
)
def test_a_missing_app_is_explained_in_one_line(tmp_path: Path, name: str, message: str) -> None:
    Path("a_shop.py").write_text(SHOP.format(empty="none"))
    Path("an_empty_one.py").touch()
    with pytest.raises(NoAppError) as caught:
        find(name.format(here=tmp_path))
    assert str(caught.value).startswith(message.format(here=tmp_path))


def test_an_app_can_be_a_lazy_import() -> None:
    Path("a_shop.py").write_text(SHOP.format(empty="none"))
    Path("a_lazy_one.py").write_text("lazy from a_shop import app\nlazy from no_shop import broken")
    with pytest.raises(NoAppError, match="If it is a lazy import, name it: a_lazy_one:app"):
        find("a_lazy_one")
    assert find("a_lazy_one:app")[0] == "a_lazy_one:app"
    with pytest.raises(BrokenModuleError, match="No module named 'no_shop'"):
        find("a_lazy_one:broken")


@pytest.mark.parametrize("text", ["import no_such_module", "f(", "exit(3)", "\n1 / 0"])
def test_the_traceback_of_a_broken_module_begins_in_the_module(tmp_path: Path, text: str) -> None:
    Path("a_broken_one.py").write_text(text)
    with pytest.raises(BrokenModuleError) as caught:
        find("a_broken_one:app")
    assert str(caught.value).startswith("a_broken_one cannot be imported: ")
    assert str(tmp_path / "a_broken_one.py") in caught.value.story
    assert "importlib" not in caught.value.story
