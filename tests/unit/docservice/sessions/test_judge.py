"""Every verdict of the session's judge, against tables that follow from the manual's promises.

A table has a row for each kind of entry and a column for each kind of record. Its letters are the
verdicts: Serve, Deleted, Absent, Read more, and check for a Loss.
"""

from itertools import product

import pytest

from docservice.sessions.judge import Stage, Verdict, judge
from docservice.sessions.session import Session, entry_for_deleted_document, entry_for_live_document
from kvnode import native
from kvnode.model.record import Create, Record, Status, Tombstone

RETENTION_MS, SKEW_MS = 100_000, 5000
TERMS = {"region": b"aa", "retention_ms": RETENTION_MS, "clock_skew_ms": SKEW_MS}
#: The second time is after every entry's cutoff.
NOW_MS, MUCH_LATER_MS = 50_000, 500_000
VERDICTS = {
    "S": Verdict.SERVE,
    "D": Verdict.DELETED,
    "A": Verdict.ABSENT,
    "R": Verdict.READ_MORE,
    "L": Verdict.CHECK_LOSS,
}


def live(generation, created_at_ms, expires_at_ms=0):
    return Record(Create(b"", created_at_ms, expires_at_ms, bytes(32), generation=generation))


def deleted(record, at_ms, *, erased=False):
    tombstone = Tombstone(at_ms, at_ms + RETENTION_MS, erased).deleting(record)
    return Record(None if erased else record.create, tombstone)


def entries_for(seen):
    """Return each kind of entry for one document, with the time at which it is judged."""
    shown = entry_for_live_document(seen.create, now_ms=15_000, **TERMS)
    gone, just_gone = (
        entry_for_deleted_document(deleted(seen, 20_000), now_ms=now_ms, **TERMS)
        for now_ms in (20_000, NOW_MS - 1000)
    )
    return {
        "nothing": (None, NOW_MS),
        "live": (shown, NOW_MS),
        "live long ago": (shown, MUCH_LATER_MS),
        "deleted": (gone, NOW_MS),
        "just deleted": (just_gone, NOW_MS),
        "deleted long ago": (gone, MUCH_LATER_MS),
    }


KEY_RECORDS = {
    "none": None,
    "same": live(1, 10_000),
    "same deleted": deleted(live(1, 10_000), 20_000),
    "same erased": deleted(live(1, 10_000), 20_000, erased=True),
    # The document expires after the entry "deleted", and before the entry "just deleted".
    "same expired": live(1, 10_000, 45_000),
    "earlier": live(0, 5000),
    "earlier deleted": deleted(live(0, 5000), 6000),
    "later": live(2, 30_000),
    "later deleted": deleted(live(2, 30_000), 31_000),
    "winning rival": live(1, 9000),
    "losing rival": live(1, 11_000),
    "rival from after the delete": live(1, 48_000),
    "restarted": live(0, 400_000),
}
#                      none  same     earlier later rivals restarted
KEY_TABLES = {
    Stage.MINORITY: """
        nothing           A  S R R R  S R     S R   S S S  S
        live              L  S R R R  L R     S R   S L L  L
        live long ago     A  S R R R  S R     S R   S S S  S
        deleted           D  R R R R  R R     S R   R R R  S
        just deleted      D  R R R R  R R     S R   R R R  S
        deleted long ago  A  R R R R  R R     S R   R R R  S""",
    Stage.QUORUM: """
        nothing           A  S D D D  S D     S D   S S S  S
        live              L  S D D D  L L     S D   S L L  L
        live long ago     A  S D D D  S D     S D   S S S  S
        deleted           D  L D D L  L D     S D   L L L  S
        just deleted      D  L D D D  L D     S D   L L L  S
        deleted long ago  A  L D D L  L D     S D   L L L  S""",
    Stage.NOT_LOST: """
        nothing           A  S D D D  S D     S D   S S S  S
        live              R  S D D D  R R     S D   S R R  R
        live long ago     A  S D D D  S D     S D   S S S  S
        deleted           D  D D D D  D D     S D   D D D  S
        just deleted      D  D D D D  D D     S D   D D D  S
        deleted long ago  A  D D D D  D D     S D   D D D  S""",
    Stage.WRITE: """
        nothing           S  S S S S  S S     S S   S S S  S
        live              S  S S S S  L L     S S   S S S  S
        live long ago     S  S S S S  S S     S S   S S S  S
        deleted           S  L L S L  L L     S S   L L L  S
        just deleted      S  L L S L  L L     S S   L L L  S
        deleted long ago  S  L L S L  L L     S S   L L L  S""",
    Stage.TAKEN: """
        nothing           S  S S S S  S S     S S   S S S  S
        live              S  S S S S  S S     S S   S S S  S
        live long ago     S  S S S S  S S     S S   S S S  S
        deleted           S  D D S D  D D     S S   D D S  S
        just deleted      S  D D S D  D D     S S   D D D  S
        deleted long ago  S  D D S D  D D     S S   D D S  S""",
    Stage.START: """
        nothing           S
        live              S
        live long ago     S
        deleted           S
        just deleted      R
        deleted long ago  S""",
}

UNKEYED_RECORDS = {
    "none": None,
    "live": live(0, 10_000),
    "deleted": deleted(live(0, 10_000), 20_000),
    "erased": deleted(live(0, 10_000), 20_000, erased=True),
    "expired": live(0, 10_000, 45_000),
    "dated after the cutoff": live(0, 400_000),
}
_UNKEYED_READ = """
        nothing           A  S D D D  S
        live              L  S D D D  L
        live long ago     A  S D D D  S
        deleted           D  D D D D  D
        just deleted      D  D D D D  D
        deleted long ago  A  D D D D  D"""
UNKEYED_TABLES = {
    Stage.MINORITY: _UNKEYED_READ,
    Stage.QUORUM: _UNKEYED_READ,
    Stage.NOT_LOST: _UNKEYED_READ.replace("L", "R"),
    Stage.WRITE: """
        nothing           S  S S S S  S
        live              S  S S S S  S
        live long ago     S  S S S S  S
        deleted           S  L L S L  L
        just deleted      S  L L S L  L
        deleted long ago  S  L L S L  L""",
    Stage.TAKEN: """
        nothing           S  S S S S  S
        live              S  S S S S  S
        live long ago     S  S S S S  S
        deleted           S  D D S D  D
        just deleted      S  D D S D  D
        deleted long ago  S  D D S D  D""",
    Stage.START: """
        nothing           S
        live              S
        live long ago     S
        deleted           D
        just deleted      D
        deleted long ago  S""",
}


def rows_of(table):
    rows = [line.strip().partition("  ") for line in table.strip().splitlines()]
    return {name: [VERDICTS[letter] for letter in letters.split()] for name, _, letters in rows}


@pytest.mark.parametrize("stage", Stage)
@pytest.mark.parametrize("has_key", [True, False])
def test_every_entry_and_record_get_the_verdict_in_the_table(has_key, stage):
    tables, records = (KEY_TABLES, KEY_RECORDS) if has_key else (UNKEYED_TABLES, UNKEYED_RECORDS)
    columns = [None] if stage is Stage.START else records.values()
    entries = entries_for(live(int(has_key), 10_000))
    assert rows_of(tables[stage]) == {
        name: [judge(entry, record, stage, now_ms, SKEW_MS, has_key=has_key) for record in columns]
        for name, (entry, now_ms) in entries.items()
    }


@pytest.mark.parametrize(
    ("name", "stage", "last_ms", "before", "after"),
    [
        ("live", Stage.QUORUM, 10_000 + RETENTION_MS + SKEW_MS, "L", "A"),
        ("deleted", Stage.QUORUM, 20_000 + RETENTION_MS + SKEW_MS, "D", "A"),
        ("deleted", Stage.START, 20_999 + SKEW_MS, "R", "S"),
    ],
)
def test_entry_runs_out_only_when_the_slowest_clock_has_passed_its_time(
    name, stage, last_ms, before, after
):
    entry, _ = entries_for(live(1, 10_000))[name]
    found = [judge(entry, None, stage, ms, SKEW_MS, has_key=True) for ms in (last_ms, last_ms + 1)]
    assert found == [VERDICTS[before], VERDICTS[after]]


def test_take_withholds_the_named_document_however_late_a_fast_clock_has_dated_it():
    ahead = live(1, 90_000)
    entry = entry_for_deleted_document(deleted(ahead, 20_000), now_ms=20_000, **TERMS)
    assert judge(entry, ahead, Stage.TAKEN, NOW_MS, SKEW_MS, has_key=True) is Verdict.DELETED


@pytest.mark.parametrize(
    ("record", "verdicts"),
    [
        (live(0, 10_000, 52_000), "R D D L D"),
        (live(0, 9000, 51_000), "R D D L D"),
        (deleted(live(0, 9000), 20_000), "R D D L D"),
        (live(0, 9000), "R L R L S"),
        (live(0, 11_000, 52_001), "R L R L S"),
        (live(0, 53_000), "S S S S S"),
    ],
)
def test_expiry_of_a_first_document_hides_no_rival_that_outlasts_it(record, verdicts):
    """The judge's clock is behind the one that has shown the expiry."""
    seen = entry_for_deleted_document(live(0, 10_000, 52_000), now_ms=52_000, **TERMS)
    stages = Stage.MINORITY, Stage.QUORUM, Stage.NOT_LOST, Stage.WRITE, Stage.TAKEN
    found = [judge(seen, record, stage, NOW_MS, SKEW_MS, has_key=True) for stage in stages]
    assert found == [VERDICTS[letter] for letter in verdicts.split()]


def test_entry_for_a_hidden_live_document_is_no_expiry():
    """A read notes the record that its session's delete has hidden, and must keep hiding rivals."""
    seen = entry_for_deleted_document(live(0, 10_000, 400_000), now_ms=NOW_MS, **TERMS)
    assert judge(seen, live(0, 9000), Stage.TAKEN, NOW_MS, SKEW_MS, has_key=True) is Verdict.DELETED


@pytest.mark.skipif(native.core is None, reason="needs the native core")
@pytest.mark.parametrize("has_key", [True, False])
def test_native_core_accepts_only_documents_that_the_judge_serves(has_key):
    records = (KEY_RECORDS if has_key else UNKEYED_RECORDS).values()
    entries, accepted = entries_for(live(int(has_key), 10_000)).values(), 0
    for (entry, now_ms), record in product(entries, records):
        if record is None or record.status(now_ms) is not Status.ACTIVE:
            continue
        session, document_id = Session(), bytes(16)
        if entry is not None:
            session.add_entry(document_id, entry)
        shown = document_id, record.create, b"", session.encoded_entries, now_ms
        if native.core.note_shown(b"aa", RETENTION_MS, *shown) is not None:
            accepted += entry is not None
            verdict = judge(entry, record, Stage.MINORITY, now_ms, SKEW_MS, has_key=has_key)
            assert verdict is Verdict.SERVE
    assert accepted
