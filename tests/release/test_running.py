"""`make test-release` goes on where it stopped, and claims no more than it has tested."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.release.parts import ROOT, STAGES, VERSIONS
from tests.release.running import FOLDER, Lane, main, scripts_of

pytestmark = pytest.mark.needs("git")


COMMIT = (
    "git add . && git -c user.name=Test -c user.email=test@example.org -c commit.gpgsign=false "
    "commit --quiet --no-verify --allow-empty --message change"
)
UNTESTED = ROOT / ".ci/untested"
ALWAYS = {"packages", "compiled", "crash", "long-live", "kubernetes", "ci"}
PARTS = dict.fromkeys(scripts_of(STAGES), "true")
WITHOUT_INSTALLING = """
for name in prepare_release optimised_python install_programs find_program; do
    eval "$name() { :; }"
done
make() { [[ $* != *test-all* ]] || eval "${TESTS:-}"; }
"""


def shell(commands: str) -> None:
    subprocess.run(["bash", "-ec", commands], check=True)  # noqa: S603, S607


@pytest.fixture
def release(tmp_path, monkeypatch, capsys):
    """Runs parts in a repository. Returns the status, the parts that ran, and the summary."""
    monkeypatch.chdir(tmp_path)
    for name in os.environ.keys() - {"PATH", "PYTEST_CURRENT_TEST"}:
        monkeypatch.delenv(name)
    shell("git init --quiet; mkdir .ci; echo 'prepare_release() { :; }' > .ci/machine.sh")
    shell(f"cp {shlex.quote(str(UNTESTED))} .ci; echo {FOLDER} > .gitignore; {COMMIT}")

    def run(*words, before=(), **scripts):
        stages = [before, [Lane(dict.fromkeys("abc", "true") | scripts)]]
        status = main([*words], stages, tmp_path)
        printed = capsys.readouterr().out
        [summary] = re.findall(r"^Commit \w+ is (.*)\.$", printed, re.MULTILINE)
        return status, "".join(re.findall(r" (\w): running", printed)), summary

    return run


def test_it_repeats_only_what_has_failed(release):
    assert release(b="false; true") == (1, "abc", "NOT fully tested: 2 passed, 1 failed")
    assert release() == (0, "b", "fully tested: 3 passed")
    assert release() == (0, "", "fully tested: 3 passed")
    assert release("--again", "a", a="false") == (1, "a", "NOT fully tested: 2 passed, 1 failed")


def test_a_pass_counts_only_for_its_commit(release):
    assert release("a") == (0, "a", "NOT fully tested: 1 passed, 2 not run")
    shell(COMMIT)
    summary = "NOT fully tested: 1 passed, 1 passed at another commit, 1 not run"
    assert release("--missing", "[ab]") == (1, "b", summary)
    assert release("--list") == (0, "", summary)
    assert release() == (0, "ca", "fully tested: 3 passed")


def name_a_pass_of_all_parts():
    shell(f"sed -i.old -E 's/ [0-9a-f]{{8}} / '$(git rev-parse HEAD)' /' .ci/untested; {COMMIT}")


def parts_that_ran():
    return {record.stem for record in Path(FOLDER).glob("*.json")} & PARTS.keys()


@pytest.mark.parametrize(
    ("changed", "due"),
    [
        ("docs/page.md", ""),
        ("state/ritornello_state/tables.py", "seeds long-pure soak"),
        ("cluster/ritornello_cluster/node.py", "seeds long-pure soak"),
        ("helm/ritornello/values.yaml", "helm-3"),
        ("sdk/ritornello/celery/channel.py", "celery-previous celery-upstream"),
        (
            "sdk/pyproject.toml",
            "lowest-live lowest-pure macos cpython celery-previous celery-upstream",
        ),
        ("tests/release/parts.py", " ".join(PARTS)),
    ],
)
def test_some_passes_count_until_their_files_change(release, changed, due):
    name_a_pass_of_all_parts()
    shell(f"mkdir -p {Path(changed).parent}; echo new > {changed}; {COMMIT}")
    status, _, summary = release(**PARTS)
    assert (status, parts_that_ran()) == (0, ALWAYS | set(due.split()))
    assert summary.startswith("fully tested")


def test_a_pass_at_an_unknown_commit_does_not_count(release):
    release(**PARTS)
    assert parts_that_ran() == PARTS.keys()


def test_an_earlier_pass_hides_no_failure(release):
    name_a_pass_of_all_parts()
    unchanged = "NOT fully tested: 1 unchanged since a pass, 3 not run"
    assert release("soak", soak="false") == (0, "", unchanged)
    assert release("--again", "soak", soak="false")[0] == 1
    shell(COMMIT)
    assert release("--list", soak="true")[2] == "NOT fully tested: 3 not run, 1 failed"


@pytest.mark.usefixtures("release")
def test_ci_names_the_parts_whose_files_have_changed():
    name_a_pass_of_all_parts()
    shell(f"mkdir compiled cluster; echo new | tee {{compiled,cluster}}/new.py; {COMMIT}")
    printed = subprocess.check_output([".ci/untested"], text=True)
    assert re.findall(r"PARTS='(.*)'", printed) == ["compiled", "seeds", "long-pure", "soak"]


@pytest.mark.parametrize(
    ("earlier_run", "is_accepted"),
    [
        (".ci/run", True),
        (".ci/run --complete", True),
        (".ci/run -k one", False),
        ("PYTEST_ADDOPTS=-kone .ci/run", False),
        (f".ci/run; {COMMIT}", False),
        ("touch new.py; .ci/run; rm new.py", False),
        (f"TESTS='{COMMIT}' .ci/run", False),
        ("TESTS=false .ci/run || true", False),
        ("TESTS='echo NOT TESTED: 2 of the tests, because' .ci/run", False),
    ],
)
def test_only_a_complete_pass_of_ci_at_this_commit_is_accepted(
    release, monkeypatch, earlier_run, is_accepted
):
    Path(".ci/machine.sh").write_text((ROOT / ".ci/machine.sh").read_text() + WITHOUT_INSTALLING)
    shell(f"cp {shlex.quote(str(ROOT))}/.ci/run .ci; {COMMIT}")
    shell(f"exec > .git/ci.log; {earlier_run}")

    monkeypatch.setenv("CI_LOG", ".git/ci.log")
    monkeypatch.setenv("TESTS", "false")  # so the part fails if it runs CI again
    status, _, _ = release("ci", ci=scripts_of(STAGES)["ci"])
    assert (status == 0) == is_accepted


def test_lanes_run_at_the_same_time_and_stages_in_turn(release):
    os.mkfifo(".git/meeting")
    reading = Lane({"l": "[ $(timeout 60 cat .git/meeting) = 19 ]"})
    writing = Lane({"p": "timeout 60 sh -c 'nice > .git/meeting'", "q": "false"}, nice=19)
    status, _, summary = release(before=[reading, writing], a=f"[ -e {FOLDER}/q.json ]")
    assert (status, summary) == (1, "NOT fully tested: 5 passed, 1 failed")


def test_no_part_begins_after_an_interrupt(release):
    lane = Lane({"p": "kill -INT $$", "q": "true"})
    assert release(before=[lane]) == (130, "p", "NOT fully tested: 5 not run")


def test_a_pass_with_a_shortcut_does_not_count(release, monkeypatch):
    monkeypatch.setenv("MYPYC_OPT_LEVEL", "0")
    assert release() == (1, "abc", "NOT fully tested: 3 passed with a shortcut")


@pytest.mark.parametrize("change", ["touch new.py", COMMIT], ids=["file", "commit"])
def test_a_part_is_not_recorded_if_the_checkout_changes(release, change):
    assert release(b=change) == (1, "ab", "NOT fully tested: 1 passed, 2 not run")


def test_unknown_parts_and_changes_are_refused(release, capsys):
    with pytest.raises(SystemExit):
        release("a,d")
    assert "no part 'd'; choose from: a b c" in capsys.readouterr().err
    Path("new.py").touch()
    with pytest.raises(SystemExit):
        release()
    assert "commit or stash" in capsys.readouterr().err
    assert not Path(FOLDER).exists()


def test_the_parts_have_each_python_and_name_existing_tests():
    scripts = "\n".join(scripts_of(STAGES).values())
    assert set(re.findall(r"(?:make_with|optimised_python) (3\.\d+)", scripts)) == set(VERSIONS)
    paths = " ".join(re.findall(r"tests/[\w/.,{}]+", scripts))
    shell(f"cd {shlex.quote(str(ROOT))}; ls -d {paths}")  # the shell expands the braces
