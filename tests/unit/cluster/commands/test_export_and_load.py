"""``stele export`` and ``stele load`` keep keys, tenants and expiry times, or report the loss."""

import csv
import json
import os
import time
from datetime import UTC, datetime

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.admin.cluster import Cluster
from cluster.backup.format.origin import Origin
from cluster.backup.restore import driver
from cluster.backup.restore.exporting import ExportFormat, open_export
from cluster.directory import ClusterDirectory
from cluster.loading import sending
from cluster.loading.documents import Document, FilePosition
from cluster.loading.files import InputFile, parse_input_files
from cluster.loading.formats import InputOptions
from docservice.client import Client, Deleted, InvalidDocument, NewDocument
from kvnode.config.template import render_cluster_file
from kvnode.model.attributes import Attributes, StoredAttributes, encode_attributes
from kvnode.state.registry import ClusterRegistry
from kvnode.views.backup import BackupClusterInfo, RestoreResult
from kvnode.views.nodes import Quota
from tests.support.commands import SETTINGS, stele
from tests.support.exports import CLUSTER_ID, HOUR_MS, SECRET_ID, line, write_lines


def now_ms():
    return round(1000 * time.time())


@settings(max_examples=100, deadline=None)
@given(
    content=st.sampled_from(["text", "\\x6869"]),
    key=st.text(min_size=1, max_size=20) | st.text("a1 ,\"'\r\n\t\\\0", min_size=1, max_size=6),
    tenant=st.sampled_from(["", "shop", "007"]),
    expires_at_ms=st.sampled_from([0, 10**12 + 1]),
)
def test_files_hold_any_key_or_leave_the_document_out(
    tmp_path_factory, content, key, tenant, expires_at_ms
):
    for file_format in ExportFormat.JSONL, ExportFormat.CSV:
        path = tmp_path_factory.getbasetemp() / f"any-key.{file_format}"
        with open_export(path, file_format, 1) as write:
            is_written = write(line(content, key, tenant, expires_at_ms=expires_at_ms))
        assert is_written or (file_format is ExportFormat.CSV and not key.isalnum())
        found = [
            (item.content, item.idempotency_key, item.tenant, item.expires_at_ms or 0)
            for item in parse_input_files([InputFile(path)], InputOptions())
        ]
        assert found == [(content, key, tenant, expires_at_ms)] * is_written


@settings(max_examples=100, deadline=None)
@given(content=st.text("a= ,\"'\r\n\t\\", max_size=8).filter(str.strip), for_excel=st.booleans())
@example(content=' "Yow!"\n  -- Zippy', for_excel=False)
def test_csv_holds_any_text(tmp_path_factory, content, for_excel):
    path = tmp_path_factory.getbasetemp() / "any-text.csv"
    with open_export(path, ExportFormat.CSV, 1, for_excel=for_excel) as write:
        assert write(line(content, "k"))
    [loaded] = parse_input_files([InputFile(path)], InputOptions())
    assert loaded.content == content


@pytest.mark.parametrize("name", ["all.jsonl", "all.csv"])
@pytest.mark.parametrize("options", [(), ("--column", "content")])
def test_each_tenant_gets_its_own_keys(export, target, name, options):
    tenants = ("", "clinic", "shop")
    file, exported, warnings = export(*(line(f"of {t}", "k", t) for t in tenants), name=name)
    assert (exported["keys_lost"], exported["tenants_lost"], warnings) == (0, 0, "")
    loaded = target.load(file, *options)
    assert [target.content("k", tenant) for tenant in tenants] == [f"of {t}" for t in tenants]
    assert {row.get("tenant", ""): row["id"] for row in loaded["stored"]} == {
        tenant: target.get("k", tenant).id for tenant in tenants
    }


#: A value for every attribute, from the examples of the API's schema.
ATTRIBUTES = {
    name: schema["anyOf"][0]["examples"][0]
    for name, schema in msgspec.json.schema(Attributes)["$defs"]["Attributes"]["properties"].items()
}


def line_with(attributes, key):
    stored = StoredAttributes(key=key, tenant="", **attributes)
    return replace(line("text", key), attributes=encode_attributes(stored))


@pytest.mark.parametrize("file_format", ExportFormat)
@pytest.mark.parametrize("options", [(), ("--column", "content")])
def test_every_attribute_survives_an_export_or_is_reported(export, target, file_format, options):
    by_key = {"all": ATTRIBUTES} | {name: {name: value} for name, value in ATTRIBUTES.items()}
    lines = [line_with(attributes, key) for key, attributes in by_key.items()]
    if file_format is ExportFormat.TEXT:
        _, exported, warning = export(*lines, options=("--format", "text"), exit_code=1)
        assert (exported["left_out"], "attributes" in warning) == (len(lines), True)
        return
    for number, extra in enumerate([(), ("--excel",)][: 1 + (file_format is ExportFormat.CSV)]):
        file, *_ = export(*lines, name=f"{number}.{file_format}", options=extra)
        assert target.load(file, *options)["read_back"] == len(lines)
        assert {key: target.get(key).attributes for key in by_key} == by_key


@pytest.mark.parametrize("prefix", ["", "attributes."])
@pytest.mark.parametrize("name", ATTRIBUTES)
def test_every_attribute_may_be_a_column_or_a_field(target, tmp_path, prefix, name):
    value = ATTRIBUTES[name]
    (tmp_path / "a.csv").write_text(f"key,content,{prefix}{name}\nrow,x,{value}\nnone,x,\n")
    write_lines(tmp_path / "a.jsonl", {"key": "object", "content": "x", prefix + name: value})
    target.load(tmp_path / "a.csv", tmp_path / "a.jsonl")
    found = [target.get(key).attributes for key in ("row", "object", "none")]
    assert found == [{name: value}, {name: value}, {}]


@pytest.mark.parametrize("name", ATTRIBUTES)
def test_ignore_drops_an_attribute_of_an_export(export, target, name):
    target.load(export(line_with(ATTRIBUTES, "k"))[0], "--ignore", name)
    assert target.get("k").attributes.keys() == ATTRIBUTES.keys() - {name}


def test_home_column_of_an_application_is_dropped_unless_it_names_a_region(target, tmp_path):
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    (tmp_path / "a.csv").write_text("key,body,home\ncity,x,london\npath,x,/home/ann\nregion,x,a\n")
    target.load(tmp_path / "a.csv", "--column", "body", "--cluster", tmp_path)
    assert [target.get(key).home for key in ("city", "path", "region")] == [None, None, "a"]


def test_every_document_is_grouped_with_its_tenant_in_a_large_input(monkeypatch):
    monkeypatch.setattr(sending, "_SORTED_DOCUMENTS_MAX", 7)
    documents = [Document(FilePosition(""), "", str(n), tenant="abc"[n % 3]) for n in range(50)]
    groups = [(tenant, list(group)) for tenant, group in sending.group_by_tenant(documents)]
    assert all(document.tenant == tenant for tenant, group in groups for document in group)
    assert sorted(int(item.idempotency_key) for _, group in groups for item in group) == [
        *range(50)
    ]


def test_tenants_are_merged_only_on_request(export, target):
    file, *_ = export(line("public", "a"), line("private", "b", "clinic"))
    assert "has documents of clinic" in target.load(file, "--tenant", "shop", exit_code=2)
    target.secure = False
    loaded = target.load(file, exit_code=1)
    assert "--ignore tenant" in loaded["refused_by_cluster"]["first"][0]["reason"]
    assert (target.content("a"), target.content("b")) == ("public", None)
    target.load(file, "--ignore", "tenant")
    assert target.content("b") == "private"


def test_tenant_column_of_an_application_is_dropped_only_without_tenants(target, tmp_path):
    file = write_lines(tmp_path / "a.jsonl", {"body": "x", "key": "k", "tenant": "Acme Ltd"})
    options = "--column", "body", "--cluster", tmp_path
    assert "--ignore tenant" in str(target.load(file, *options, exit_code=1))
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    target.load(file, *options)
    assert target.content("k") == "x"


def test_load_keeps_the_expiry_time_and_skips_expired_documents(export, target):
    soon_ms, later_ms = now_ms() + 30_000, now_ms() + HOUR_MS + 123
    file, *_ = export(line("a", "a", expires_at_ms=soon_ms), line("b", "b", expires_at_ms=later_ms))
    # Only the cluster's clock shows that the first document has expired.
    target.urls[""].advance(45)
    for created, already_there in (1, 0), (0, 1):
        loaded = target.load(file)
        counts = loaded["created"], loaded["already_there"], loaded["expired"]
        assert counts == (created, already_there, 1)
    assert target.get("a") is None
    assert target.get("b").delete_at == datetime.fromtimestamp(later_ms / 1000, UTC)
    (retry,) = target.create(NewDocument("b", 2 * 3600, "b"))
    assert retry.replayed


def test_expired_document_does_not_hide_the_next_one_of_its_key(target, tmp_path):
    old = {"content": "old", "key": "k", "expires_at_ms": now_ms() - 1000}
    new = {"content": "new", "key": "k", "expires_at_ms": now_ms() + HOUR_MS}
    loaded = target.load(write_lines(tmp_path / "a.jsonl", old, new))
    assert (loaded["expired"], target.content("k")) == (1, "new")


@pytest.mark.parametrize(
    ("fields", "content"),
    [
        ({"content": "new"}, "new"),
        ({"content": "new", "ttl": 60}, "new"),
        ({"content": "old"}, "old"),
        ({"content": "old", "ttl": 60, "expires_at_ms": now_ms() + 24 * HOUR_MS}, "old"),
        ({"content": "old", "ttl": 60}, None),
    ],
)
def test_expired_key_is_free_except_for_a_repeated_load(target, tmp_path, fields, content):
    target.create(NewDocument("old", 60, "k"))
    target.urls[""].advance(61)
    loaded = target.load(write_lines(tmp_path / "a.jsonl", {"key": "k"} | fields))
    assert (target.content("k"), loaded["expired"]) == (content, int(content is None))


def test_bulk_request_reuses_only_the_keys_whose_creates_request_it(target):
    target.create(*(NewDocument("old", 60, key) for key in "abc"))
    target.urls[""].advance(61)
    target.create(*(NewDocument("new", key=key, reuse_expired_key=key != "b") for key in "abc"))
    assert [target.content(key) for key in "abc"] == ["new", None, "new"]


def test_live_or_deleted_key_is_never_replaced(export, target):
    expires_at_ms = now_ms() + HOUR_MS
    target.create(
        NewDocument("other", key="reused"),
        NewDocument("x", key="deleted"),
        NewDocument("x", key="same", expires_at_ms=expires_at_ms),
    )
    with Client(target.urls[""]) as client:
        client.delete(key="deleted")
    keys = ("reused", "deleted", "same")
    file, *_ = export(*(line("x", key, expires_at_ms=expires_at_ms) for key in keys))
    loaded = target.load(file, exit_code=1)
    assert (loaded["already_there"], loaded["refused_by_cluster"]["count"]) == (1, 2)
    assert [target.content(key) for key in keys] == ["other", None, "x"]


@pytest.mark.parametrize(
    "fields", [{"expires_at_ms": "1.8E+12"}, {"expires_at_ms": 10**13}, {"tenant": "a/b"}]
)
def test_invalid_expiry_time_or_tenant_is_rejected(target, tmp_path, fields):
    loaded = target.load(write_lines(tmp_path / "a.jsonl", {"content": "x"} | fields), exit_code=1)
    assert loaded["refused"]["first"][0]["reason"].startswith(f"{next(iter(fields))} is ")


def test_server_rejects_an_invalid_or_past_expiry_time(target):
    invalid, past = target.create(*(NewDocument("x", key="k", expires_at_ms=ms) for ms in (0, 1)))
    assert (type(invalid), type(past)) == (InvalidDocument, Deleted)
    assert "expires_at_ms is 0" in str(invalid)
    assert not target.create(NewDocument("y", key="k"))[0].replayed


def test_text_export_leaves_out_tenants_and_ttls_and_counts_keys(export):
    lines = line("a", "a"), line("b", "b", "shop"), line("c", expires_at_ms=now_ms() + HOUR_MS)
    texts, exported, _ = export(*lines, name="texts", options=("--format", "text"), exit_code=1)
    assert [path.read_text() for path in texts.iterdir()] == ["a"]
    assert (exported["left_out"], exported["keys_lost"]) == (2, 1)


class TestDocumentsOfRelease02:
    LINES = (
        line("plain", "plain", "clinic", records=()),
        line("no key", records=()),
        line("of the default tenant", "k", records=("key",)),
        line("of a known tenant", "k", "shop", records=("key",)),
        line("of another tenant", "report", "clinic", records=("key",)),
    )
    ACCESS = ClusterRegistry().set_quota("shop", Quota(1.0), 1)

    @pytest.mark.parametrize("secure", [True, None])
    def test_tenant_is_proved_by_the_key_or_else_unknown(self, export, target, secure):
        file, exported, warnings = export(*self.LINES, secure=secure, access=self.ACCESS)
        assert (exported["keys_lost"], exported["tenants_lost"]) == (1, 3)
        assert "lost 1 key" in warnings
        assert "the tenant of 3 documents is unknown" in warnings
        loaded = target.load(file, exit_code=1)
        assert (loaded["created"], loaded["keys_lost"], loaded["tenants_lost"]) == (2, 1, 3)
        assert target.content("k") == "of the default tenant"
        assert target.content("k", "shop") == "of a known tenant"
        assert target.content("report") is None
        assert "--tenant ''" in loaded["refused_by_cluster"]["first"][0]["reason"]
        assert target.load(file, "--tenant", "")["created"] == 3

    def test_cluster_that_was_not_secure_has_only_the_default_tenant(self):
        assert {Origin(CLUSTER_ID, secure=False).tenant_of(item) for item in self.LINES} == {""}

    def test_backup_without_a_sign_of_tenants_distrusts_only_foreign_keys(self):
        origin = Origin(CLUSTER_ID, secure=None)
        assert [origin.tenant_of(item) for item in self.LINES] == ["", "", "", "?", "?"]

    @pytest.fixture
    def old_export(self, tmp_path):
        return write_lines(
            tmp_path / "old.jsonl",
            {"content": "secret", "idempotency_key": "code", "ttl_seconds": 60},
            {"content": "longer", "idempotency_key": "note", "ttl_seconds": 7200},
            {"content": "plain", "idempotency_key": f"export-{self.LINES[0].id}"},
        )

    def test_old_export_needs_its_tenant_and_its_time(self, target, old_export):
        error = target.load(old_export, exit_code=2)
        assert "the tenant of 3 documents" in error
        assert "the expiry time of 2 documents" in error
        assert target.content("note") is None
        at_s = int(time.time()) - 3600
        at = datetime.fromtimestamp(at_s, UTC).isoformat()
        loaded = target.load(old_export, "--tenant", "clinic", "--ttl-from", at)
        counts = [loaded[name] for name in ("keys_lost", "tenants_lost", "expiry_times_lost")]
        assert (counts, loaded["expired"], target.get("code", "clinic")) == ([1, 3, 2], 1, None)
        assert target.get("note", "clinic").delete_at.timestamp() == at_s + 7200

    def test_old_export_needs_no_tenant_if_the_cluster_has_none(self, target, old_export):
        target.secure = False
        assert target.load(old_export, "--ttl-from", "2020-01-01")["created"] == 1


class TestWithIds:
    @pytest.fixture
    def load(self, capsys, monkeypatch):
        def run(file, cluster_id, secret_id, *options, exit_code=0):
            info = BackupClusterInfo("a1", "a", cluster_id, 16, 1, 2, 0, {}, secret_id, 1, [], 2)
            monkeypatch.setattr(Cluster, "send_to_any", lambda *_: info)
            arguments = "--with-ids", str(file), "--max-bytes", "2048", "-o", "json", *options
            out, err = stele(capsys, "load", *arguments, exit_code=exit_code)
            return json.loads(out) if out else err

        monkeypatch.setattr(ClusterDirectory, "settings", lambda _: replace(SETTINGS, secure=True))
        monkeypatch.setattr(driver, "send_documents", lambda *_, **__: RestoreResult())
        return run

    @pytest.mark.parametrize(
        ("records", "count"),
        [(("tenant",), "tenant_documents_lost"), ((), "documents_of_unknown_tenant")],
    )
    def test_another_secret_is_rejected(self, export, load, records, count):
        file, *_ = export(line("x", None, "clinic", records=records), options=["--with-ids"])
        assert load(file, CLUSTER_ID, SECRET_ID)[count] == 0
        assert "--new-identity" in load(file, "07" * 16, "new", exit_code=2)
        assert load(file, "07" * 16, "new", "--new-identity")[count] == 1

    def test_keys_are_counted_unless_the_cluster_has_the_same_id(self, export, load, tmp_path):
        file, *_ = export(keyed := line("x", "k"), line("no key"), options=["--with-ids"])
        assert load(file, CLUSTER_ID, SECRET_ID)["keys_lost"] == 0
        assert load(file, "07" * 16, "new")["keys_lost"] == 1
        old = write_lines(tmp_path / "old.jsonl", {"id": keyed.id, "content": "x"})
        assert load(old, "07" * 16, "new")["keys_unchecked"] == 1


def test_only_the_owner_can_read_exports_and_lists_of_ids(export, target, tmp_path):
    umask = os.umask(0)
    try:
        (tmp_path / "a.csv.unfinished").touch()
        files = [export(line("a"), name=name)[0] for name in ("a.jsonl", "a.csv")]
        texts = export(line("a"), name="texts", options=["--format", "text"])[0]
        target.load(files[0], "--ids", str(tmp_path / "ids"))
    finally:
        os.umask(umask)
    paths = [*files, tmp_path / "ids", *texts.iterdir(), texts]
    assert [path.stat().st_mode & 0o777 for path in paths] == [0o600] * 4 + [0o700]


@pytest.mark.parametrize("formula", ["=6*7", "+1", "-A1", "@A1", "\t1", " =1", "\uff1d1"])
def test_csv_export_escapes_formulas_and_nothing_else(export, target, formula):
    by_key = {"'a": formula, formula: "'b", "'c": "007"}
    file, *_ = export(*(line(text, key) for key, text in by_key.items()), name="a.csv")
    _, *rows = csv.reader(file.read_text().splitlines())
    expected = {(f"'{formula}", "''a"), ("''b", f"'{formula}"), ("007", "'c")}
    assert {tuple(row[:2]) for row in rows} == expected
    target.load(file)
    assert {key: target.content(key) for key in by_key} == by_key


def test_export_without_escaped_formulas_loads_unchanged(target, tmp_path):
    (file := tmp_path / "old.csv").write_text(
        '"content","idempotency_key","ttl_seconds","tenant","encoding"\n'
        '"\'=1","\'a","","",""\n"=1","+b","","",""\n'
    )
    target.load(file)
    assert [*map(target.content, ["'a", "+b"])] == ["'=1", "=1"]


@pytest.mark.parametrize("key", ["7.34003E+18", "7,34003E+18", "1e+16", "42.0"])
@pytest.mark.parametrize("header", ["content;key;ttl", "content;idempotency_key;ttl_seconds"])
def test_key_that_a_spreadsheet_may_have_rounded_is_rejected(target, tmp_path, header, key):
    (file := tmp_path / "a.csv").write_text(f"{header}\nx;{key};\nx;12e34;\nx;1.5;\n")
    loaded = target.load(file, exit_code=1)
    [rejection] = loaded["refused"]["first"]
    assert "reformatted number" in rejection["reason"]
    assert (loaded["created"], target.get(key)) == (2, None)
    target.load(write_lines(tmp_path / "a.jsonl", {"content": "x", "key": key}))
    assert target.content(key) == "x"


@pytest.mark.parametrize("options", [(), ("--excel",)])
def test_exported_key_may_look_like_a_rounded_number(export, target, options):
    keys = ["7.34003E+18", "1.0", "-1.0"]
    target.load(export(*(line(key, key) for key in keys), name="a.csv", options=options)[0])
    assert [*map(target.content, keys)] == keys


def test_excel_cells_stay_text_and_load_unchanged(export, target):
    texts = ["=1+1", "+1", "-A1", "@A1", "\t=1", " =1", "007", "1/2", "SEPT2", "true", "'a"]
    lines = [line(text, text) for text in [*texts, "plain"]]
    file, *_ = export(*lines, name="a.csv", options=["--excel"])
    _, *rows = csv.reader(file.read_text("utf-8-sig").splitlines())
    assert {cell for row in rows for cell in row[:2]} == {"plain", *(f"'{text}" for text in texts)}
    target.load(file)
    assert [*map(target.content, texts)] == texts


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ("--with-ids --format jsonl --consistency quorum --max-bytes 4", 0, ""),
        ("--with-ids --consistency one", 2, "--consistency one would have no effect"),
        ("--with-ids --consistency all", 2, "--consistency all would have no effect"),
        ("--with-ids --consistency most", 2, "--consistency most would have no effect"),
        ("--with-ids --max-bytes 3", 2, "has 4 bytes"),
        *(
            (f"--with-ids {name} {value}", 2, f"{name} would have no effect")
            for name, value in map(
                str.split, ["--format csv", "--encoding cp1252", "--column a", "--separator ;"]
            )
        ),
        ("--format lines --column a", 2, "--column would have no effect"),
        ("--format text --separator ;", 2, "--separator would have no effect"),
    ],
)
def test_option_without_an_effect_is_rejected(capsys, export, tmp_path, options, code, message):
    file, *_ = export(line("text"), options=["--with-ids"])
    arguments = str(file), "--dry-run", "--cluster", str(tmp_path), *options.split()
    _, printed = stele(capsys, "load", *arguments, exit_code=code)
    assert message in " ".join(printed.split()) if message else "no effect" not in printed


def test_put_rejects_an_empty_key(capsys, tmp_path):
    (file := tmp_path / "text").write_text("text")
    _, printed = stele(
        capsys, "put", str(file), "--key", "", "--cluster", str(tmp_path), exit_code=2
    )
    assert "--key is empty" in printed
