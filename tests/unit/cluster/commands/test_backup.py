"""Backup commands report incomplete backups, and exports can be loaded again."""

import errno
import json
import os
import shutil
import subprocess
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.admin import api
from cluster.admin.api import RequestRejected
from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.backup.format.origin import Origin
from cluster.backup.restore import driver
from cluster.backup.restore.exporting import ExportFormat as Written
from cluster.backup.restore.exporting import live_documents, open_export, read_exported_lines
from cluster.backup.storage.backends import DirectoryStorage
from cluster.commands import restore
from cluster.commands.export_selection import Selection
from cluster.commands.options import OutputFormat, Reporter
from cluster.commands.times import Period
from cluster.directory import ClusterDirectory
from cluster.errors import CommandError, explain_write_errors
from cluster.loading.documents import Document
from cluster.loading.files import InputFile, parse_input_files
from cluster.loading.formats import InputFormat, InputOptions
from cluster.times import Time
from kvnode.config.encodings import UnreadableFileError
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.topology.ids import format_document_id
from kvnode.views import routes
from kvnode.views.backup import LAST_BACKUP_TIME_KEY, BackupClusterInfo, BackupLine, RestoreResult
from tests.support.admin import fake_admin_api
from tests.support.backups import write_backup
from tests.support.commands import SETTINGS, stele
from tests.support.project import ROOT
from tests.support.records import document_ids

NOW_MS = 10_000
_LINE = st.builds(
    BackupLine,
    document_ids.map(format_document_id),
    st.text(st.characters(exclude_categories=["Cs"]), max_size=40)
    | st.text("ab ,;\"'\r\n\t%\0\ufeff`", max_size=12),
    created_at_ms=st.just(1),
    expires_at_ms=st.sampled_from([0, NOW_MS + 1_000, NOW_MS + 99_999]),
)
_LINES = st.lists(_LINE, min_size=1, max_size=8, unique_by=lambda line: line.id)


def documents_in(path, form):
    items = list(parse_input_files([InputFile(path)], InputOptions(file_format=form)))
    assert all(isinstance(item, Document) for item in items), items
    return [(item.content, item.ttl_seconds, item.idempotency_key) for item in items]


def expected(lines):
    return [
        (
            line.content,
            (line.expires_at_ms - NOW_MS) // 1000 if line.expires_at_ms else None,
            f"export-{line.id}",
        )
        for line in lines
    ]


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    return tmp_path_factory.mktemp("exported")


@pytest.mark.slow
@settings(max_examples=150)
@given(lines=_LINES)
def test_exported_files_load_as_the_same_documents(place, lines):
    for form, marked in (
        (InputFormat.JSONL, False),
        (InputFormat.CSV, False),
        (InputFormat.CSV, True),
    ):
        path = place / f"all.{form}"
        with open_export(path, Written(form), NOW_MS, for_excel=marked) as write:
            written = [line for line in lines if write(line)]
        assert form is not InputFormat.JSONL or written == lines
        assert len(written) >= sum(line.content.isalnum() for line in lines)
        if written:
            assert documents_in(path, form) == expected(written)


@settings(max_examples=50, deadline=None)
@given(line=_LINE)
def test_text_export_writes_only_the_content_to_each_file(place, line):
    directory = place / line.id
    with open_export(directory, Written.TEXT, NOW_MS) as write:
        written = write(line)
    if written:
        ((content, _, _),) = documents_in(directory / f"{line.id}.txt", InputFormat.TEXT)
        assert content == line.content
    shutil.rmtree(directory)


def test_export_with_ids_round_trips(place):
    path, line = (
        place / "with-ids",
        BackupLine(format_document_id(bytes(16)), "Grüße\n", 7, 8, "ab"),
    )
    with open_export(path, Written.JSONL, NOW_MS, with_ids=True) as write:
        assert write(line)
    assert list(read_exported_lines([InputFile(path)])) == [line]


@pytest.mark.parametrize("text", ["{", '{"content": "x"}', '{"id": "x", "content": "x"}'])
def test_invalid_export_line_is_rejected_with_file_and_line_number(place, text):
    path = place / "other"
    path.write_text(f"\n{text}\n")
    with pytest.raises(
        UnreadableFileError, match=r"other:2 is not a line from `stele export --with-ids`"
    ):
        list(read_exported_lines([InputFile(path)]))


def test_export_selects_live_documents_by_creation_time():
    alive = [
        BackupLine("a", "1", 10),
        BackupLine("b", "2", 20, NOW_MS + 1),
        BackupLine("c", "3", 30),
    ]
    gone = [
        BackupLine("d", "4", 20, NOW_MS),
        BackupLine("e", "5", 20, deleted_at_ms=30),
        BackupLine("f"),
    ]
    assert [line.id for line in live_documents([*gone, *alive], NOW_MS)] == ["a", "b", "c"]
    selection = Selection(None, None, Period(Time(20), Time(30)))
    assert [line.id for line in selection.filter(alive, Origin(), None)] == ["b"]


UNREAD = {"b1": "it does not answer", "b2": "No route to host"}


def backup_with(tmp_path, *lines, access=(), **doubts):
    """Create a backup whose last run could not read all data."""
    directory = write_backup(tmp_path / "backup", lines)
    found = read_manifest(DirectoryStorage(directory))
    layers = [replace(one, **doubts) for one in found.layers]
    write_manifest(DirectoryStorage(directory), replace(found, layers=layers, access=access))
    return directory


@pytest.fixture
def brought(monkeypatch):
    """Fake a secure cluster that accepts a restore, and return the access entries sent to it."""
    told = []

    def first_answer(node, ask):
        if ask.route is routes.BACKUP_INFO:
            return BackupClusterInfo(
                "a1", "a", "5e" * 16, 1, 1, 1, 0, {}, "", 0, cluster_format=NEWEST_FORMAT
            )
        if ask.body[0][0] != LAST_BACKUP_TIME_KEY:
            told.append(ask.body)
        return None

    monkeypatch.setattr(ClusterDirectory, "settings", lambda _: replace(SETTINGS, secure=True))
    fake_admin_api(monkeypatch, first_answer)
    monkeypatch.setattr(driver, "trust_empty_founders", lambda _: None)
    monkeypatch.setattr(driver, "send_documents", lambda *_, **__: RestoreResult(restored=1))
    return told


def test_commands_exit_with_an_error_if_the_backup_is_incomplete(tmp_path, capsys, brought):
    """Regression: both commands reported a complete backup although a region was unreachable."""
    backup = str(backup_with(tmp_path, unread=UNREAD, doubtful=[3, 4]))
    for command in (("backup", "verify"), ("restore",)):
        out, err = stele(capsys, *command, backup, exit_code=1)
        assert "complete up to" not in out
        assert all(f"{node} was not read completely: {why}" in out for node, why in UNREAD.items())
        assert "the backup is incomplete" in err
        out, _ = stele(capsys, *command, backup, "-o", "json", exit_code=1)
        found = json.loads(out)
        assert (found["unread"], found["doubtful_partitions"]) == (UNREAD, [3, 4])
        assert found["complete_to_ms"] == 0
    _, err = stele(capsys, "export", str(tmp_path / "x.jsonl"), "--from", backup, exit_code=1)
    assert "the backup is incomplete" in err
    _, err = stele(capsys, "prometheus", "backup", backup, "--max-age", "26", exit_code=1)
    assert "no complete backup" in err


def test_complete_backup_still_reports_a_node_that_could_not_be_read(tmp_path, capsys, brought):
    backup = str(backup_with(tmp_path, unread=UNREAD))
    for command in (("backup", "verify"), ("restore",)):
        out, err = stele(capsys, *command, backup)
        assert "complete up to" in out
        assert "b1 was not read completely" in out
        assert "incomplete" not in err


def test_verify_does_not_count_expired_documents(tmp_path, capsys):
    now_ms = time.time_ns() // 1_000_000
    ends = (0, now_ms - 1_000, now_ms + 900_000)
    lines = [
        BackupLine(format_document_id(bytes([n]) * 16), "x", 1, end) for n, end in enumerate(ends)
    ]
    out, _ = stele(capsys, "backup", "verify", str(backup_with(tmp_path, *lines)))
    assert "with 2 documents" in out


def test_restore_sends_all_token_revocations_in_batches_before_it_sends_documents(
    tmp_path, capsys, brought, monkeypatch
):
    entries = [(b"t%04d" % number, bytes(8)) for number in range(1001)]
    backup = backup_with(tmp_path, access=entries)

    def bring(*_, **__):
        assert [one for part in brought for one in part] == entries
        assert max(map(len, brought)) == 1000
        return RestoreResult()

    monkeypatch.setattr(driver, "trust_empty_founders", lambda _: None)
    monkeypatch.setattr(driver, "send_documents", bring)
    stele(capsys, "restore", str(backup))


def test_restore_warns_that_an_old_backup_has_no_revocations(tmp_path, capsys, brought):
    out, err = stele(capsys, "restore", str(backup_with(tmp_path, access=None)))
    assert "it has no settings, replication factor or members" in " ".join(out.split())
    assert "has no token revocations" in err
    assert brought == []


@pytest.mark.parametrize(
    "refusal", [api.NotFound("no such route"), RequestRejected("it is damaged")]
)
def test_restore_sends_documents_even_if_nodes_reject_revocations(
    tmp_path, capsys, brought, monkeypatch, refusal
):
    """The exit code reports the incomplete restore."""
    answer = api.send

    def first_answer(node, ask):
        if ask.route is routes.BACKUP_INFO:
            return answer(node, ask)
        raise refusal

    fake_admin_api(monkeypatch, first_answer)
    backup = backup_with(tmp_path, access=[(b"tshop", bytes(8))])
    out, err = stele(capsys, "restore", str(backup), exit_code=1)
    assert "1  documents restored" in out
    assert "Fix that, and restore again" in err


@pytest.mark.parametrize("filename", [None, "/backup/stele/manifest.json.new"])
def test_backup_write_error_includes_the_file_name_and_the_fix(tmp_path, filename):
    with pytest.raises(CommandError) as caught, explain_write_errors(tmp_path, "go on"):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), filename)
    assert str(caught.value) == f"{filename or tmp_path}: No space left on device; go on."


def test_systemd_unit_writes_a_world_readable_backup_age_metric(tmp_path):
    """Regression: the unit's user could not write the file, and other users could not read it."""
    unit = (ROOT / "deploy/backup/stele-backup.service").read_text()
    (line,) = [line for line in unit.splitlines() if line.startswith("ExecStartPost=")]
    prefix, _, script = line.removeprefix("ExecStartPost=").partition("/bin/sh -c ")
    assert "+" in prefix, "it needs the rights of root"
    script = script.replace("/var/lib/prometheus/node-exporter", str(tmp_path))
    script = script.replace("/opt/stele/bin/stele", "echo")
    subprocess.run(f"umask 0077; sh -c {script}", shell=True, check=True)
    (written,) = tmp_path.iterdir()
    assert written.name == "stele-backup.prom"
    assert written.stat().st_mode & 0o777 == 0o644
    assert written.read_text() == "prometheus backup /backup/stele\n"


def test_excel_csv_starts_with_a_byte_order_mark(tmp_path, capsys):
    """Without it Excel shows "Grüße" as "GrÃ¼ÃŸe"."""
    line = BackupLine(format_document_id(bytes(16)), "Grüße", 1)
    backup, table = str(backup_with(tmp_path, line)), tmp_path / "docs.csv"
    stele(capsys, "export", str(table), "--from", backup, "--excel")
    assert table.read_bytes().startswith(b'\xef\xbb\xbf"content"')
    _, err = stele(
        capsys, "export", str(tmp_path / "x.jsonl"), "--from", backup, "--excel", exit_code=2
    )
    assert "Add --format csv" in err


def test_json_output_of_restore_keeps_the_field_names_of_earlier_releases(capsys):
    """The Python names of some fields differ from their keys."""
    total = RestoreResult(
        restored=1,
        already_present=2,
        deletions=3,
        still_deleted=4,
        expired=5,
        skipped_as_possibly_deleted=6,
    )
    restore._print_result(Reporter(OutputFormat.JSON), total, time.monotonic())
    printed = json.loads(capsys.readouterr().out)
    del printed["seconds"]
    assert printed == {
        "restored": 1,
        "known": 2,
        "deletions": 3,
        "still_deleted": 4,
        "ended": 5,
        "held_back": 6,
        "superseded": 0,
    }
