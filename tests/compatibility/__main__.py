"""Runs the public tests of earlier releases against today's code.

`names.py` says which tests are public, and `exceptions.toml` which of them must fail. A test that
several releases have with the same code belongs to the oldest of them, and does not run if today's
tests have it too.
"""

import argparse
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.archives import unpack_commit
from tests.compatibility.moved import todays_path
from tests.compatibility.names import Tests
from tests.compatibility.plugin import function_of
from tests.compatibility.releases import RELEASES, ROOT, listed
from tests.compatibility.trees import NODE_MODULES, public_tests, run, use_todays_product
from tests.compatibility.verdict import problems, unlisted

PUBLIC_MIN = 800  # test functions of 0.6.0; with fewer, the rule has stopped working

Seen = set[tuple[str, str, frozenset[str]]]


def check(
    release: str, root: Path, today: Tests, seen: Seen, said: argparse.Namespace
) -> list[str]:
    """Run the tests of one release, and return what is wrong."""
    unpack_commit(release, root)
    source = Tests(root)
    exceptions, by_chance = listed(release, "tests"), listed(release, "by_chance")
    public = public_tests(source, root)
    own, wanted = set(), set()
    for file, name in public:
        code, reads_files = source.code(file, name), source.reads_files(file, name)
        if (todays_path(file), name, code) in seen and not reads_files:
            continue
        seen.add((todays_path(file), name, code))
        test = f"{file}::{name}"
        own.add(test)
        # A test that is the same today runs anyway.
        is_different = reads_files or code != today.code(todays_path(file), name)
        if is_different and said.words in test and test not in by_chance:
            wanted.add(test)
    print(f"{release}: {len(public)} public tests, of which {len(wanted)} run", flush=True)  # noqa: T201

    found = [
        f"{test} is listed, but is no public test of this release, or belongs to an older one"
        for test in sorted(exceptions | by_chance)
        if function_of(test) not in own
    ]
    if len(public) < PUBLIC_MIN:
        found.append(f"only {len(public)} tests are public")
    if wanted:
        use_todays_product(source, root)
        results = run(root, wanted, "--numprocesses=3", "--tb=no", *said.options)
        # A released test cannot be mended if it fails on a busy machine. So it gets a second
        # chance, alone. This also shows only the tracebacks that matter.
        if failed := unlisted(results, exceptions):
            print("Once more:", *failed, sep="\n  ", flush=True)  # noqa: T201
            results |= run(root, failed, "--numprocesses=1", "--tb=short")
        found += problems(wanted, results, exceptions)
    return [f"{release} {one}" for one in found]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility", description=__doc__)
    parser.add_argument("-k", dest="words", default="", help="only tests with this in their name")
    parser.add_argument("options", nargs="*", help="for pytest, after --")
    said = parser.parse_args()
    if not (ROOT / NODE_MODULES / ".installed").exists():
        sys.exit(f"The Node.js examples need packages. Run: make {NODE_MODULES}/.installed")
    today, seen, found = Tests(ROOT), Seen(), []
    for release in RELEASES:
        with TemporaryDirectory(prefix=f"ritornello-{release}-") as root:
            found += check(release, Path(root).resolve(), today, seen, said)
    if found:
        sys.exit("\n".join([*found, "Mend the code, or see tests/compatibility/exceptions.toml."]))


if __name__ == "__main__":
    main()
