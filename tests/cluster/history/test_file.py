"""The file of the history, compared with a list of rows."""

import errno
import random
import shutil
import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from ritornello_cluster.history import file as file_module
from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.history.rows import (
    END_MAX,
    SLOT_MS,
    Copy,
    Deletion,
    Details,
    FinalPhase,
    Query,
    Row,
    end_of,
    packed,
    unpacked,
)
from ritornello_cluster.history.spans import Span
from ritornello_cluster.storage.errors import (
    ClosedError,
    DamagedError,
    DiskError,
    DiskFullError,
    ForeignFileError,
    OtherVersionError,
)
from ritornello_runs.calls import Argument
from tests.cluster.history.rows import STEP_MS, fill, row, span

NO_LIMIT = 2**60
KEYS = (None, b"", b"a", b"b", b"\xff,' \0", b"plumless", b"buckeroo")  # two with one CRC
GROUPS = ("", "", "a", "gö", "plumless")
IDS = (1, 2, 3, 2**64 - 1)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(file_module.schema, "BLOCK_ROWS", 4)
    monkeypatch.setattr(file_module, "_STEP_ROWS", 16)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "history.db"


@pytest.fixture
def file(path):
    with closing(HistoryFile(str(path), "c")) as opened:
        yield opened


def everything(file, query=None, limit_s=10.0):
    query, found = query or Query(), []
    while True:
        page = file.search(query, limit_s)
        assert len(page.runs) <= query.limit
        found += page.runs
        if page.cursor is None:
            return found
        query = replace(query, before=page.cursor)


def ids(file):
    return sorted(one.id for one in everything(file))


def tidy(file, now_ms=0, keep_ms=NO_LIMIT, budget_bytes=NO_LIMIT):
    while file.tidy(now_ms, keep_ms, budget_bytes):
        pass


def on_disk(path):
    """All bytes of the file and of SQLite's log."""
    return b"".join(one.read_bytes() for one in path.parent.iterdir())


def random_rows(chance, entries, themes):
    return [
        row(
            index,
            end=end_of(index, position),
            id=chance.choice(IDS),
            theme=chance.choice(themes),
            key=chance.choice(KEYS),
            group=chance.choice(GROUPS),
            parent=chance.choice((0, *IDS)),
            outcome=chance.choice(list(FinalPhase)),
            failures=chance.choice((0, 0, 3)),
        )
        for index in range(1, entries)
        for position in range(chance.randrange(4))
    ]


def random_query(chance, entries, themes):
    choices = {
        "themes": frozenset(chance.sample([*themes, 99], chance.randrange(len(themes)))),
        "id": chance.choice((*IDS, 9)),
        "key": chance.choice(KEYS),
        "group": chance.choice(GROUPS[2:]),
        "parent": chance.choice(IDS),
        "text": chance.choice(("a", "b", "gö", "buckeroo", "\ud800")),
        "outcomes": frozenset(chance.sample(list(FinalPhase), 3)),
        "failed": chance.random() < 0.5,
        "since_ms": chance.randrange(-2, entries) * STEP_MS,
        "until_ms": chance.randrange(entries + 2) * STEP_MS,
    }
    chosen = dict(chance.sample(list(choices.items()), chance.randrange(4)))
    return Query(limit=chance.choice((3, 50)), **chosen)


def fits(run, query):
    return (
        (query.themes is None or run.theme in query.themes)
        and (query.outcomes is None or run.outcome in query.outcomes)
        and all(getattr(query, one) in {None, getattr(run, one)} for one in ("id", "key", "parent"))
        and query.group in {None, run.group}
        and (query.text in {None, run.group} or query.text.encode(errors="replace") == run.key)
        and query.failed in {None, run.failures > 0}
        and (query.since_ms is None or run.ended_ms >= query.since_ms)
        and (query.until_ms is None or run.ended_ms < query.until_ms)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))]
)
def test_searches_find_each_run_once_however_the_rows_have_come(seed, path):
    chance, entries = random.Random(seed), 100
    themes = [0, 2**32 - 1, *range(1, 40 if seed % 2 else 3)]
    rows = random_rows(chance, entries, themes)
    parts = [(first, first + chance.randrange(4, 9)) for first in range(0, entries, 5)]
    chance.shuffle(parts)
    for some in (parts[:10], parts[10:]):
        with closing(HistoryFile(str(path), "c")) as file:
            for first, last in some:
                part = span(first, last)
                file.write([one for one in rows if part.start <= one.summary.end < part.stop], part)

    with closing(HistoryFile(str(path), "c")) as file:
        assert (file.gaps(), file.rows) == ([], len(rows))
        runs = [one.summary for one in reversed(rows)]
        for _ in range(200 if seed else 60):
            query = random_query(chance, entries, themes)
            found = everything(file, query, limit_s=chance.choice((0.0, 10.0)))
            assert found == [one for one in runs if fits(one, query)], query
        counted = Counter()
        for count in file.counts(0, 0, END_MAX, SLOT_MS):
            counted.update(count.outcomes)
        assert counted == Counter(one.outcome for one in runs if one.theme == 0)


def test_a_search_without_time_left_returns_a_cursor(file):
    fill(file, 0, 1, key=b"old")
    fill(file, 2, 100)
    page = file.search(Query(key=b"old"), limit_s=0)
    assert (page.runs, page.cursor is None) == ([], False)
    assert [one.id for one in everything(file, Query(key=b"old"), limit_s=0)] == [1]


def test_read_finds_the_last_round_or_an_earlier_one(file):
    file.write([row(1, b"first", id=5), row(2), row(3, b"last", 10, id=5)], span(0, 3))
    assert file.read(5, now_ms=9).details.chunks == (b"last",)
    assert file.read(5, now_ms=10).details is None
    assert file.read(5, end_of(1), now_ms=10).details.chunks == (b"first",)
    for end in (end_of(2), -1, 2**70):
        assert file.read(5, end, now_ms=0) is None


def test_counts_add_up_the_runs_of_a_theme(file):
    failed = {"outcome": FinalPhase.FAILED, "failures": 2}
    file.write([row(1), row(2, theme=8), row(3, **failed)], span(0, 3))
    file.write([row(4), row(6), row(31)], span(4, 40))
    first, second = file.counts(7, 1, END_MAX, 2 * SLOT_MS)
    assert (first.start_ms, first.runs, first.failed, first.longest_ms) == (0, 4, 1, 6)
    assert (first.total_ms, first.outcomes) == (14, {FinalPhase.RETURNED: 3, FinalPhase.FAILED: 1})
    assert (second.start_ms, second.runs) == (30 * STEP_MS, 1)
    assert file.counts(9, 0, END_MAX, SLOT_MS) == []


def test_what_was_not_written_is_a_gap(file):
    fill(file, 0, 4)
    fill(file, 10, 12)
    assert file.gaps() == [span(5, 9)]
    assert file.gaps(end_of(15), 14 * STEP_MS) == [span(5, 9), span(13, 14)]


@pytest.mark.parametrize("size_bytes", [1, 300, NO_LIMIT])
def test_a_peer_copies_what_is_covered_and_deleted_runs_do_not_return(file, size_bytes):
    fill(file, 0, 40)
    fill(file, 46, 60)
    tidy(file, now_ms=60 * STEP_MS, keep_ms=54 * STEP_MS)
    with closing(HistoryFile(None, "c")) as peer:
        fill(peer, 56, 60)
        deletions = [Deletion(20), Deletion(21, only_details=True)]
        while copies := [one for gap in peer.gaps() if (one := file.copy(gap, size_bytes))]:
            copy = unpacked(packed(copies[-1]), Copy)
            peer.write(copy.rows, copy.span)
            peer.delete(deletions)
        assert ids(peer) == [*range(6, 20), *range(21, 41), *range(46, 61)]
        assert peer.gaps() == [Span(0, end_of(5) + 1, 0, 5 * STEP_MS), span(41, 45)]
        assert peer.read(21, now_ms=0).details is None
        assert peer.read(22, now_ms=0) == file.read(22, now_ms=0)


def test_a_deletion_leaves_later_rounds_and_no_bytes_and_a_replay_does_not_undo_it(file, path):
    secret = b"secret" * 2000
    rows = [row(1, secret, id=5, key=b"private"), row(2, b"secret"), row(3, id=5)]
    file.write(rows, span(0, 3))
    tidy(file)
    assert file.delete([Deletion(5, last=end_of(2)), Deletion(2, only_details=True)]) == 1
    file.write(rows, span(0, 3))
    assert [one.end for one in everything(file)] == [end_of(3), end_of(2)]
    tidy(file)
    assert b"secret" not in on_disk(path)
    assert b"private" not in on_disk(path)


def test_details_expire_before_their_summaries(file, path):
    fill(file, 0, 40, data=b"secret", until_ms=50)
    assert file.copy(span(0, 40), now_ms=50).rows[0].details is None
    for now_ms in (49, 50, 60_050):
        tidy(file, now_ms)
    assert len(ids(file)) == 40
    assert b"secret" not in on_disk(path)


def test_the_first_step_hides_all_expired_runs_and_keeps_younger_gaps(file):
    fill(file, 5, 80)
    fill(file, 95, 99)
    assert file.tidy(100 * STEP_MS, 10 * STEP_MS, NO_LIMIT)
    assert ids(file) == [95, 96, 97, 98, 99]
    assert file.read(80, now_ms=0) is None
    assert file.copy(span(0, 80)).rows == []
    assert (file.gaps(), file.since_ms) == ([span(81, 94)], 80 * STEP_MS)
    tidy(file, 200 * STEP_MS, 10 * STEP_MS)
    assert (file.rows, file.gaps()) == (0, [])
    fill(file, 0, 101)
    assert ids(file) == [100, 101]


def test_over_the_budget_the_oldest_details_go_and_then_the_oldest_summaries(file, path):
    fill(file, 0, 200, data=bytes(5000), error="e" * 900)
    tidy(file, budget_bytes=800_000)
    has_details = [file.read(id, now_ms=0).details is not None for id in (1, 50, 150, 200)]
    assert has_details == [False, False, True, True]
    assert 600_000 < len(on_disk(path)) == file.size_bytes <= 800_000

    tidy(file, budget_bytes=200_000)
    left = ids(file)
    assert 1 < left[0] < 150
    assert left == list(range(left[0], 201))
    assert file.gaps() == []
    assert len(on_disk(path)) <= 200_000

    tidy(file, budget_bytes=0)
    assert ids(file) == []


def test_a_crash_loses_whole_writes_with_their_spans(file, path, tmp_path_factory):
    fill(file, 0, 10)
    file.sync()
    for first in (11, 21, 31):
        fill(file, first, first + 9)
    log = path.with_name("history.db-wal").read_bytes()
    seen = set()
    for size_bytes in [*range(0, len(log), len(log) // 10), len(log)]:
        left = tmp_path_factory.mktemp("crash") / "history.db"
        shutil.copy(path, left)
        left.with_name("history.db-wal").write_bytes(log[:size_bytes])
        with closing(HistoryFile(str(left), "c")) as found:
            count = found.rows
            assert (found.covered, ids(found)) == ((span(0, count),), list(range(1, count + 1)))
            seen.add(count)
    assert seen == {10, 20, 30, 40}


def test_a_write_to_a_full_disk_changes_nothing(file):
    fill(file, 0, 3, key=b"k")
    connection = file._connection  # noqa: SLF001 - the only way to a full disk without root
    connection.execute("PRAGMA max_page_count = 30").fetchall()
    with pytest.raises(DiskFullError):
        fill(file, 4, 50, data=bytes(5000), key=b"k")
    assert (file.covered, ids(file)) == ((span(0, 3),), [1, 2, 3])
    fill(file, 4, 50, key=b"k")
    assert len(everything(file, Query(key=b"k"))) == file.rows == 50


def test_rows_outside_their_span_are_refused(file):
    for rows in ([row(4)], [row(2), row(1)], [row(1), row(1)]):
        with pytest.raises(ValueError, match="ascend"):
            file.write(rows, span(0, 3))
    assert file.covered == ()


@pytest.mark.parametrize(
    "old", [b"SQLite format", b"CREATE TABLE runs", b"owner", b"key!", b"data!"]
)
def test_damage_is_noticed_and_not_copied(path, old):
    with closing(HistoryFile(str(path), "owner")) as file:
        fill(file, 0, 1, data=b"data!", key=b"key!")
    path.write_bytes(path.read_bytes().replace(old, old.swapcase()))
    for use in (lambda file: file.read(1, now_ms=0), lambda file: file.copy(span(0, 1))):
        with pytest.raises(DamagedError), closing(HistoryFile(str(path), "owner")) as file:
            use(file)


def test_the_file_is_private_and_that_of_another_cluster_is_emptied(file, path):
    fill(file, 0, 3)
    assert {one.stat().st_mode & 0o777 for one in path.parent.iterdir()} == {0o600}
    file.close()
    with pytest.raises(ClosedError):
        file.search(Query())
    with closing(HistoryFile(str(path), "other")) as other:
        assert (other.covered, ids(other)) == ((), [])


def test_the_file_of_a_later_release_is_refused(file, path):
    file.close()
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA user_version = 2")
    with pytest.raises(OtherVersionError):
        HistoryFile(str(path), "c")


def test_the_old_file_is_complete_without_its_log_before_a_scrub(file, path, monkeypatch):
    real_write = file_module.write_compact
    after_crash = path.with_name("crashed.db")

    # Closing also empties the log, but reports no failure. The scrub then removes the log.
    def write_compact(connection, target):
        shutil.copy(path, after_crash)
        real_write(connection, target)

    monkeypatch.setattr(file_module, "write_compact", write_compact)
    fill(file, 1, 9)
    file.scrub()
    with closing(HistoryFile(str(after_crash), "c")) as old:
        assert len(ids(old)) == 9


def test_a_scrub_spares_the_database_of_another_program(file, path):
    foreign = path.with_name("foreign.db")
    with closing(sqlite3.connect(foreign)) as connection:
        connection.execute("CREATE TABLE orders (id)")
    content = foreign.read_bytes()

    foreign.replace(path)
    with pytest.raises(ForeignFileError):
        file.scrub()
    assert path.read_bytes() == content


@pytest.mark.parametrize("step", ["write_compact", "put_in_place"])
def test_a_scrub_that_fails_leaves_the_file_usable(file, path, monkeypatch, step):
    def fail(*_):
        raise DiskError.of(str(path), "replace", OSError(errno.EIO, "broken"))

    fill(file, 1, 9)
    with monkeypatch.context() as patch:
        patch.setattr(file_module, step, fail)
        with pytest.raises(DiskError):
            file.scrub()
    assert not [*Path(path).parent.glob("*scrubbed*")]
    fill(file, 10, 12)
    before = ids(file)
    file.scrub()
    assert (ids(file), len(before)) == (before, 12)


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "limit_s"), [(50, 60), (2, 60), (50, -1)])
def test_a_search_of_calls_has_each_run_on_one_page(file, limit, limit_s):
    chance, wanted = random.Random(limit), {}
    kinds = {
        "found": [b"[541]", b'["%s","541"]' % (b"x" * 300)],
        "absent": [b"[5410]", b'["\\n"]', b"[]"],
        "sealed": [b'"ritornello:sealed:0"'],
        "large": [b'["%s",541]' % (b"x" * 70_000)],
    }
    for index in range(1, 81):
        kind = chance.choice([*kinds, "found", "not_kept"])
        call = b'{"function":"f","args":%s}' % chance.choice(kinds.get(kind, [b"[541]"]))
        journal = chance.choice([[], [b"541" * 20_000], [b"541" * 1000] * 20])
        details, until_ms = packed(Details((call, *journal))), END_MAX
        if kind == "not_kept":
            details, until_ms = chance.choice([(None, 0), (details, 5)])
        summary = row(index, theme=chance.choice([7, 7, 8])).summary
        file.write([Row(summary, details, until_ms)], span(index, index))
        if summary.theme == 7 and index < 78:
            wanted.setdefault(kind, []).insert(0, summary)
    query = Query(themes=frozenset([7]), until_ms=78 * STEP_MS, limit=limit, before=END_MAX)
    found, counts, newest = [], Counter(), Counter()
    while query.before is not None:
        page, unread = file.search_calls(query, Argument("541"), 5, limit_s)
        found += page.runs
        for one in unread:
            counts[one.reason] += one.count
            newest[one.reason] = max(newest[one.reason], one.ended_ms)
        query = replace(query, before=page.cursor)
    assert found == wanted["found"]
    for reason in ("sealed", "large", "not_kept"):
        assert (counts[reason], newest[reason]) == (len(wanted[reason]), wanted[reason][0].ended_ms)
    assert file.calls([wanted["not_kept"][0].end], 5) == {wanted["not_kept"][0].end: b""}


@pytest.mark.live
@pytest.mark.needs("root")
def test_opening_it_on_a_full_disk_does_not_kill_the_process(tmp_path):
    """With blocks smaller than a page of memory, a mapped file has holes that cause SIGBUS."""
    image = tmp_path / "image"
    make = f"truncate -s 2M {image} && mkfs.ext4 -q -m0 -b 1024 {image}"
    mount = f"mount -o loop {image} {tmp_path}"
    child = f"exec {sys.executable} -m tests.cluster.history.full_disk {tmp_path}"
    command = ["sh", "-c", f"{make} && unshare --mount sh -c '{mount} && {child}'"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - ours
    assert (done.stdout, done.returncode) == ("open\n", 0), done.stderr
