"""The durable journal: acknowledged writes survive any crash, and corrupted data is never returned."""

from __future__ import annotations

import errno
import os
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.commit.records import Accepted, Committed, Forgotten, Founded, Promised, VoterRecord
from dsdproto.errors import LocalError
from dsdproto.roles.voter import Voter, VoterConfig
from dsdproto.session import chain_of
from dsdproto.wire.schema import bstr, record
from reference_nodes.client import make_contract
from reference_nodes.local import locks
from reference_nodes.votes import compacted, open_votes
from reference_nodes.votes.journal_file import (
    JournalBusy,
    JournalDamaged,
    JournalError,
    JournalForeign,
    mark_of,
    wal_of,
)
from reference_nodes.votes.journal_mark import Mark
from reference_nodes.votes.journal_sqlite import SPARE_PAGES, SqliteJournal
from reference_nodes.votes.journal_wal import FRAME, HEADER, examine
from tests.nodes.journal_stubs import NODE, Gone, Noted, append, noted, open_journal, session
from tests.support.processes import spawn

PAGE_BYTES = 4096


def read_records(path: Path) -> list[object]:
    journal = open_journal(path)
    try:
        return journal.load()
    finally:
        journal.close()


def write_batches(path: Path, records: Iterable[Sequence[object]]) -> None:
    """Append each batch, and close the journal cleanly."""
    journal = open_journal(path)
    journal.load()
    for batch in records:
        append(journal, *batch)
    journal.close()


def corrupt(path: Path, statement: str, *values: object) -> None:
    """Corrupt the database as a failing disk would."""
    with sqlite3.connect(path) as file:
        assert file.execute(statement, values).rowcount
    file.close()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "votes.db"


# ---------------------------------------------------------------- storage


def test_keeps_records_in_order(path):
    write_batches(path, [[noted(0)], [noted(1, of=2), noted(2)], []])
    write_batches(path, [[noted(3, of=2)]])
    assert read_records(path) == [noted(0), noted(1, of=2), noted(2), noted(3, of=2)]


def test_asks_for_a_sync_at_every_commit(path):
    journal = open_journal(path)
    settings = {name: journal.setting(name) for name in ("journal_mode", "synchronous", "locking_mode", "auto_vacuum")}
    assert settings == {"journal_mode": "wal", "synchronous": 2, "locking_mode": "exclusive", "auto_vacuum": 2}
    assert journal.setting("fullfsync") == journal.setting("checkpoint_fullfsync") == 1
    journal.load()
    append(journal, noted(0), noted(1))
    append(journal, noted(2))
    assert (journal.syncs, journal.stored) == (2, 3)
    journal.close()


def test_works_from_any_thread(path):
    journal = open_journal(path)
    journal.load()
    for number in range(3):
        thread = threading.Thread(target=append, args=(journal, noted(number)))
        thread.start()
        thread.join()
    journal.close()
    assert len(read_records(path)) == 3


def test_journal_is_private_to_its_owner(path):
    journal = open_journal(path)
    journal.load()
    append(journal, noted(0))
    files = list(path.parent.iterdir())
    assert {path, wal_of(path)} <= set(files)
    if os.name == "posix":
        assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
    journal.close()


def test_unknown_content_is_rejected(path):
    journal = open_journal(path)
    with pytest.raises(LocalError, match="load"):
        append(journal, noted(0))
    journal.load()

    @record
    class Other:
        session: bytes = bstr(1, size=16)

    with pytest.raises(LocalError, match="Other"):
        append(journal, noted(0), Other(session=session(1)))
    journal.close()
    assert read_records(path) == []


# ---------------------------------------------------------------- bounds


def test_forgets_sessions_and_gives_their_space_back(path):
    journal = open_journal(path)
    journal.load()
    append(journal, noted(0, of=7))
    sizes = []
    for number in range(1, 7):
        for block in range(200):
            append(journal, *(noted(block, of=number, size=300) for _ in range(3)))
        sizes.append(journal.setting("page_count"))
        append(journal, Gone(session=session(number)))
        assert journal.sessions == 1
    assert max(sizes) < 1.2 * sizes[0]
    assert journal.setting("page_count") < SPARE_PAGES + 10 < sizes[0] / 2
    append(journal, noted(1, of=7))
    journal.close()
    assert wal_of(path).exists() is False
    names = [Gone(session=session(number)) for number in range(1, 7)]
    assert read_records(path) == [noted(0, of=7), *names, noted(1, of=7)]


def test_forgotten_ids_are_bounded(path):
    gone = [Gone(session=session(number)) for number in range(1, 6)]
    journal = open_journal(path, max_forgotten=2)
    journal.load()
    append(journal, noted(0, of=9))
    for number, one in enumerate(gone[:4], 1):
        append(journal, noted(0, of=number), one)
    assert journal.sessions == 1
    journal.close()
    journal = open_journal(path, max_forgotten=2)
    assert journal.load() == [noted(0, of=9), gone[2], gone[3]]
    append(journal, gone[4])
    journal.close()
    assert read_records(path) == [noted(0, of=9), gone[3], gone[4]]


def test_forgetting_an_id_takes_constant_work(tmp_path):
    steps = []
    for names in (50, 1000):
        journal = open_journal(tmp_path / f"{names}.db", max_forgotten=names)
        journal.load()
        append(journal, *(Gone(session=session(number)) for number in range(names)))
        counted = [0]
        journal._file.set_progress_handler(lambda counted=counted: counted.__setitem__(0, counted[0] + 1), 1)
        append(journal, Gone(session=session(names)))
        steps.append(counted[0])
        journal._file.set_progress_handler(None, 0)
        journal.close()
    assert steps[1] < 2 * steps[0]


def test_compacts_sessions_when_it_is_opened(path):
    write_batches(path, [[noted(number, of=number % 2)] for number in range(40)])

    def last_two(records: Sequence[object]) -> Sequence[object]:
        return records[-2:]

    journal = open_journal(path, compact=last_two)
    wanted = [noted(36, of=0), noted(38, of=0), noted(37), noted(39)]
    assert sorted(journal.load(), key=lambda one: one.number) == sorted(wanted, key=lambda one: one.number)
    append(journal, noted(40))
    journal.close()
    assert sorted(one.number for one in read_records(path)) == [36, 37, 38, 39, 40]


def test_does_not_grow_beyond_its_limit(path):
    journal = open_journal(path, max_bytes=40 * PAGE_BYTES)
    journal.load()
    with pytest.raises(JournalError, match="cannot grow"):
        for number in range(1000):
            append(journal, noted(number, size=900))
    journal.close()
    records = read_records(path)
    assert 0 < len(records) < 1000 and [one.number for one in records] == list(range(len(records)))


# ---------------------------------------------------------------- one process at a time


def test_two_cannot_use_one_file(path):
    journal = open_journal(path)
    with pytest.raises(JournalBusy, match="another process"):
        open_journal(path)
    program = (
        "import sys; from pathlib import Path; from tests.nodes.journal_stubs import open_journal\n"
        "from reference_nodes.votes.journal_file import JournalBusy\n"
        "try: open_journal(Path(sys.argv[1]))\n"
        "except JournalBusy: print('busy')"
    )
    command = [sys.executable, "-c", program, str(path)]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=True)
    assert result.stdout == "busy\n"
    journal.load()
    append(journal, noted(0))
    journal.close()
    assert read_records(path) == [noted(0)]


def test_missing_lock_support_is_reported(path, monkeypatch):
    def flock(*_: object) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(locks, "try_lock", flock)
    with pytest.raises(JournalError, match=r"has no locks \(No locks available\).*--no-voter") as found:
        open_journal(path)
    assert not isinstance(found.value, JournalBusy)


def test_sqlite_itself_keeps_others_out(path):
    """This protects platforms without flock, and against other tools that open the file."""
    journal = open_journal(path)
    other = sqlite3.connect(path, timeout=0)
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        other.execute("SELECT * FROM record").fetchall()
    other.close()
    journal.close()


def test_belongs_to_one_identity(path):
    open_journal(path).close()
    with pytest.raises(JournalForeign, match="votes of node"):
        SqliteJournal(path, bytes(32), [Noted], Gone)


def test_other_file_types_are_rejected(path):
    path.write_bytes(b"no database at all, but long enough to be one" * 100)
    with pytest.raises(JournalDamaged):
        open_journal(path)
    path.unlink()
    with sqlite3.connect(path) as file:
        file.execute("CREATE TABLE theirs (a)")
    file.close()
    with pytest.raises(JournalForeign, match="another program"):
        open_journal(path)


# ---------------------------------------------------------------- crashes


WRITER = """
import sys
from pathlib import Path
from tests.nodes.journal_stubs import append, noted, open_journal

journal = open_journal(Path(sys.argv[1]))
number = len(journal.load())
while True:
    append(journal, *(noted(number + i, size=200) for i in range(1 + number % 3)))
    number += 1 + number % 3
    print(number, flush=True)
"""


def test_acknowledged_records_survive_sigkill(path):
    acknowledged = 0
    for acknowledgements in (1, 40, 150):
        command = [sys.executable, "-c", WRITER, str(path)]
        with spawn(command, cwd=Path(__file__).parents[2], text=True) as writer:
            for _ in range(acknowledgements):
                acknowledged = int(writer.stdout.readline())
            writer.kill()  # At an arbitrary point.
            rest = writer.stdout.read().split()
        acknowledged = int(rest[-1]) if rest else acknowledged
        records = read_records(path)
        assert len(records) >= acknowledged
        assert [one.number for one in records] == list(range(len(records)))


def simulate_crash(path: Path, appends: int) -> tuple[bytes, bytes]:
    """Return the database and log left by a crash after ``appends`` appends of about two pages each.

    The last append was not acknowledged.
    """
    journal = open_journal(path)
    journal.load()
    for number in range(appends):
        mark = mark_of(path).read_bytes()
        append(journal, noted(number, size=1000))
    image = path.read_bytes(), wal_of(path).read_bytes()
    journal.close()
    mark_of(path).write_bytes(mark)
    return image


def restore_files(path: Path, image: tuple[bytes, bytes], acknowledged: int | None = None) -> None:
    path.write_bytes(image[0])
    wal_of(path).write_bytes(image[1])
    if acknowledged is not None:
        mark = Mark(mark_of(path), NODE)
        mark.write(acknowledged)
        mark.close()


def transaction_ends(log: bytes) -> list[int]:
    """Where each transaction of a log ends."""
    step = FRAME.size + PAGE_BYTES
    frames = range(HEADER.size, len(log) - step + 1, step)
    return [begin + step for begin in frames if FRAME.unpack_from(log, begin)[1]]


def test_torn_last_write_is_dropped_at_any_length(path, caplog):
    database, log = simulate_crash(path, 6)
    *_, before, end = transaction_ends(log)
    assert end == len(log) and end - before > FRAME.size + PAGE_BYTES
    for cut in (before, before + 1, before + FRAME.size, before + FRAME.size + PAGE_BYTES, end - 1):
        restore_files(path, (database, log[:cut]))
        caplog.clear()
        assert [one.number for one in read_records(path)] == [0, 1, 2, 3, 4]
        assert ("incomplete" in caplog.text) == (cut > before)


def test_a_damaged_last_write_is_dropped(path, caplog):
    database, log = simulate_crash(path, 6)
    before = transaction_ends(log)[-2]
    for offset in (before + 2, before + FRAME.size + 100, len(log) - 1):
        restore_files(path, (database, log[:offset] + bytes([log[offset] ^ 1]) + log[offset + 1 :]))
        caplog.clear()
        assert [one.number for one in read_records(path)] == [0, 1, 2, 3, 4]
        assert "incomplete" in caplog.text


def test_a_last_write_that_was_acknowledged_is_not_dropped(path):
    """However it was lost: cut off, damaged, or deleted with the rest."""
    database, log = simulate_crash(path, 6)
    *_, before, end = transaction_ends(log)
    damaged = log[: before + 200] + bytes([log[before + 200] ^ 1]) + log[before + 201 :]
    for image in (log[:before], log[: before + FRAME.size], log[: end - 1], damaged):
        restore_files(path, (database, image), acknowledged=6)
        for _ in range(2):
            with pytest.raises(JournalDamaged, match=r"votes\.db: write 6 was acknowledged .* is 5.*must not vote"):
                read_records(path)
    path.unlink()
    assert not wal_of(path).exists()
    with pytest.raises(JournalDamaged, match="write 6 was acknowledged but is missing; the last one stored is 0"):
        read_records(path)
    restore_files(path, (database, log), acknowledged=6)
    assert len(read_records(path)) == 6


def test_rollback_to_an_older_copy_is_detected(path):
    write_batches(path, [[noted(0)], [noted(1)]])
    copy = path.read_bytes()
    write_batches(path, [[noted(2)]])
    path.write_bytes(copy)
    with pytest.raises(JournalDamaged, match="write 3 was acknowledged but is missing; the last one stored is 2"):
        read_records(path)


@pytest.mark.parametrize("mark", [b"", b"half of it", bytes(24), b"\xff" * 24])
def test_uninformative_mark_is_not_damage(path, mark):
    write_batches(path, [[noted(0)], [noted(1)]])
    mark_of(path).write_bytes(mark)
    assert read_records(path) == [noted(0), noted(1)]
    mark_of(path).unlink()
    assert read_records(path) == [noted(0), noted(1)]


def test_mark_of_another_node_is_ignored(path):
    mark = Mark(path.with_name("mark"), NODE)
    mark.write(7)
    assert mark.read() == 7
    mark.close()
    other = Mark(path.with_name("mark"), bytes(32))
    assert other.read() == 0
    other.close()


def test_mark_never_exceeds_stored_records(path):
    """Empty writes, forgotten sessions and compaction included."""
    journal = open_journal(path, max_forgotten=1, compact=lambda records: records[-1:], compact_after=4)
    journal.load()
    for number in range(12):
        append(journal, noted(number))
        append(journal)
    for number in (2, 3, 1):
        append(journal, noted(0, of=number), Gone(session=session(number)))
        append(journal)
    journal.close()
    journal = open_journal(path, compact=lambda records: [])
    assert journal.load() == [Gone(session=session(1))]
    journal.close()
    assert read_records(path) == [Gone(session=session(1))]


def test_hole_in_the_log_fails_every_open(path):
    database, log = simulate_crash(path, 6)
    offsets = transaction_ends(log)
    for offset in (offsets[0] + FRAME.size + 5, offsets[2] - 1, offsets[3] + 12):
        restore_files(path, (database, log[:offset] + bytes([log[offset] ^ 0x80]) + log[offset + 1 :]))
        for _ in range(2):
            with pytest.raises(JournalDamaged, match=r"votes\.db-wal, frame \d+.*must not vote"):
                open_journal(path)
    restore_files(path, (database, log))
    assert len(read_records(path)) == 6


def test_stale_wal_frames_are_not_damage(path):
    journal = open_journal(path)
    journal.load()
    for number in range(30):
        append(journal, noted(number, size=1000))
    journal._file.execute("PRAGMA wal_checkpoint(RESTART)")
    append(journal, noted(30))
    image = path.read_bytes(), wal_of(path).read_bytes()
    journal.close()
    restore_files(path, image)
    found = examine(wal_of(path))
    assert (found.torn, found.hole) == (None, None) and found.frames < len(image[1]) // PAGE_BYTES
    assert len(read_records(path)) == 31


def test_a_log_without_its_file_is_damage(path):
    restore_files(path, simulate_crash(path, 2))
    path.unlink()
    with pytest.raises(JournalDamaged, match="is missing, but its write-ahead log"):
        open_journal(path)


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE record SET body = x'a0' WHERE number = 3",
        "UPDATE record SET session = zeroblob(16) WHERE number = 3",
        "UPDATE record SET place = 9 WHERE number = 3",
        "UPDATE record SET kind = 'Gone' WHERE number = 3",
        "UPDATE record SET sum = zeroblob(16) WHERE number >= 3",
        "DELETE FROM record WHERE number = 3",
        "UPDATE record SET body = x'a0' WHERE number = 5",
        "UPDATE record SET sum = zeroblob(16) WHERE number = 5",
    ],
)
def test_corrupt_row_error_names_file_and_row(path, statement):
    write_batches(path, [[noted(number)] for number in range(5)])
    corrupt(path, statement)
    row = 4 if statement.startswith("DELETE") else int(statement.split()[-1])
    for _ in range(2):
        journal = open_journal(path)
        with pytest.raises(JournalDamaged, match=rf"votes\.db, row {row}: .*must not vote.*dsdp join"):
            journal.load()
        journal.close()


def test_rows_of_a_newer_version_are_rejected(path):
    write_batches(path, [[noted(0)]])
    journal = SqliteJournal(path, NODE, [], Gone)
    with pytest.raises(JournalForeign, match="newer version"):
        journal.load()
    journal.close()


def test_a_damaged_page_is_an_error(path):
    write_batches(path, [[noted(number, size=1000)] for number in range(20)])
    data = bytearray(path.read_bytes())
    data[2 * PAGE_BYTES : 3 * PAGE_BYTES] = b"\xee" * PAGE_BYTES
    path.write_bytes(bytes(data))
    with pytest.raises(JournalDamaged):
        read_records(path)


@settings(max_examples=40, deadline=None)
@given(damage=st.data())
def test_one_damaged_bit_never_changes_a_record(tmp_path_factory, damage):
    """Whatever is read is a prefix of what was stored, or nothing is read at all."""
    path = tmp_path_factory.mktemp("bit") / "votes.db"
    image = list(simulate_crash(path, 5))
    which = damage.draw(st.integers(0, 1))
    offset = damage.draw(st.integers(0, len(image[which]) - 1))
    bit = damage.draw(st.integers(0, 7))
    image[which] = image[which][:offset] + bytes([image[which][offset] ^ 1 << bit]) + image[which][offset + 1 :]
    restore_files(path, (image[0], image[1]))
    try:
        records = read_records(path)
    except JournalError:
        return
    assert records == [noted(number, size=1000) for number in range(len(records))]


# ---------------------------------------------------------------- a voter's records


CONTRACT = make_contract((512, bytes(32)), (3, 1, 4), max_tokens=5000)
GROUP = tuple(bytes([number]) * 32 for number in (1, 2, 3))


def voter_records(blocks: int, of: int = 1, views: int = 3) -> list[VoterRecord]:
    """Return a voter's records for a session of ``blocks`` blocks. Each view truncates and rewrites the log's tail."""
    records: list[VoterRecord] = [Founded(session=session(of), contract=CONTRACT, group=b"".join(GROUP))]
    chain = chain_of(CONTRACT)
    for number in range(blocks):
        view = number * views // blocks
        if not any(isinstance(one, Promised) and one.view == view for one in records):
            records.append(
                Promised(
                    session=session(of),
                    view=view,
                    model=f"m{view}",
                    profile=bytes(32),
                    profile_text="",
                    max_drafters=view,
                )
            )
            chain.truncate(max(len(CONTRACT.prompt), chain.position - 2))
        position, tokens = chain.position, (number % 512, of)
        chain.extend(tokens)
        records.append(
            Accepted(
                session=session(of),
                view=view,
                height=number + 1,
                position=position,
                tokens=tokens,
                digest=chain.digest,
                committed=position,
                finish=2 if number == blocks - 1 else None,
            )
        )
    if blocks > 1:
        records.append(Committed(session=session(of), height=blocks, position=chain.position))
    return records


def ledgers(records: Iterable[VoterRecord]) -> dict[bytes, object]:
    """Replay ``records``, and return the voter's state as comparable values."""
    voter = Voter(VoterConfig(), GROUP[1])
    voter.restore(records)
    return {
        known: (
            *(seat.ledger.contract, seat.ledger.group, seat.ledger.promised, seat.ledger.model),
            *(seat.ledger.max_drafters, seat.ledger.view, seat.ledger.height, seat.ledger.finish),
            *(seat.ledger.committed, seat.ledger.committed_height),
            *(seat.ledger.chain.digest, seat.ledger.chain.tokens_from(0)),
        )
        for known, seat in voter.seats.items()
    }


@pytest.mark.parametrize("blocks", [0, 1, 2, 50])
def test_fewer_records_restore_the_same_ledger(blocks):
    records = voter_records(blocks)
    assert ledgers(compacted(records)) == ledgers(records)
    assert len(compacted(records)) <= min(len(records), 4)
    assert compacted(compacted(records)) == compacted(records)
    founding = records[: 1 + (blocks > 0)]
    assert ledgers(compacted(founding)) == ledgers(founding)


def test_compaction_bounds_a_running_voters_journal(tmp_path):
    journal = open_votes(tmp_path, NODE, compact_after=20)
    journal.load()
    both = [one for pair in zip(voter_records(90, of=1), voter_records(90, of=2)) for one in pair]
    rows = []
    for one in both:
        append(journal, one)
        rows.append(journal._file.execute("SELECT count(*) FROM record").fetchone()[0])
    assert max(rows) <= 2 * 20 + 1
    journal.close()
    for _ in range(2):
        journal = open_votes(tmp_path, NODE)
        restored = journal.load()
        assert len(restored) == 8 and ledgers(restored) == ledgers(both)
        journal.close()
    append_to = open_votes(tmp_path, NODE)
    append_to.load()
    append(append_to, Forgotten(session=session(1)))
    append_to.close()
    journal = open_votes(tmp_path, NODE)
    restored = journal.load()
    assert ledgers(restored) == ledgers(voter_records(90, of=2)) and Forgotten(session=session(1)) in restored
    journal.close()
