"""Lists of ids and keys are read as people save them, and an ambiguous list is rejected."""

import csv
import gzip
import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.erasure import lists
from cluster.erasure.lists import ListFormat, ListOptions, read_list
from cluster.errors import UsageError
from cluster.loading.files import InputFile
from kvnode.config.template import render_cluster_file
from tests.support.commands import SETTINGS, stele

A, B = "019b76da-a800-7abc-9def-0123456789ab", "019b76da-a800-8abc-9def-0123456789ac"


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    directory = tmp_path_factory.mktemp("lists")

    def read(kind, content, name="list", with_tenants=False, **options):
        path = directory / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        entries = read_list(
            InputFile(path, name), ListOptions(kind, **{"has_tenants": True} | options)
        )
        return [(entry.value, entry.tenant) if with_tenants else entry.value for entry in entries]

    return read


@pytest.mark.parametrize(
    "content",
    [
        f"{A}\n{B}",
        f"\ufeff{A.upper()}\r\n\r\n  {B} \r\n",
        f"{A}\r{B}\r".encode("utf-16"),
        gzip.compress(f"{A}\n{B}\n".encode(), mtime=0),
        f"# to erase\n\"{A}\",\n'{B}'\n",
        f"{{{A}}}\n{{{B}}}\n",
        f"ID\n{A}\n{B}\n",
        f'Report\nsep=;\nname;Document ID\n"a;\nb";{A}\n;\nc;{B}\n',
        f"name\tid\nx\t{A}\ny\t{B}\n",
        json.dumps([A, B], indent=2),
        json.dumps({"ids": [A, B]}),
        f'"{A}"\n"{B}"\n',
        f'{{"id": "{A}", "user": "{B}"}}\n{{"id": "{B}"}}\n',
    ],
    ids=repr,
)
def test_ids_are_read_in_any_common_form(read, content):
    assert read("id", content) == [A, B]


@pytest.mark.parametrize(
    ("kind", "name", "content", "problem"),
    [
        ("id", "l", "", "l: the list has no ids"),
        ("id", "l", f"{A[:-1]}\n{B}\n", "l:1: .* is not a document id"),
        ("id", "l", f"{A}\ninvoice-17\n", "l:2: .* use --keys-from"),
        ("id", "l", f"{A},{B}\n", "no header row"),
        ("id", "l", f"{A}\nid\n{B}\n", "l:1: .* above the header"),
        ("id", "l", f"id,document_id\n{A},{B}\n", "l:2: .* pass --column"),
        ("id", "l", f"id,id\n{A},{B}\n", "l:1: two columns"),
        ("id", "l", f"id,name\n{A},x\n,y\n", "l:3: .* is not a document id"),
        ("id", "l", f'["{A}",\n"{B}"', "l:2: .* truncated"),
        ("id", "l", f'{{"id": "{A}"}}\n{{"key": "k"}}', "l:2 .* pass --column"),
        ("id", "l", f"id,tenant\n{A},?\n", "l:2: .* not a tenant"),
        ("key", "l", "key\na\n", "l:1: .* may be a header row"),
        ("key", "l", 'a\n"b"\n', "l:2: .* may be quoted"),
        ("key", "l", '["a", "b"]', "l:1: .* --format json"),
        ("key", "l", "a\nb \n", "l:2: .* surrounding spaces"),
        ("key", "l", "a\n\ufeffb\n", "l:2: .* invisible"),
        ("key", "l", b"a\n\xf6\n", "l:2: .* pass --encoding"),
        ("key", "l", "k" * 256, "l:1: .* is not a key"),
        ("key", "l.csv", "a\nb\n", "no header row"),
        ("key", "l.csv", "a\nkey\nb\n", "l.csv:1: .* above the header"),
        ("key", "l.csv", "key\na\nkey\nb\n", "l.csv:3: .* repeats the header"),
        ("key", "l.csv", "key\na,b\n", "l.csv:2: .* more cells"),
        ("key", "l.csv", 'key\na\n"b\n', "l.csv:3: .* unclosed"),
        ("key", "l.json", "[1.5, null]", "is not a key"),
    ],
)
def test_invalid_or_ambiguous_input_is_rejected_with_its_line(read, kind, name, content, problem):
    with pytest.raises(UsageError, match=problem):
        read(kind, content, name)


def test_entries_may_name_their_tenants_but_not_contradict_the_option(read):
    table = f"tenant,id\nshop,{A}\n,{B}\n"
    assert read("id", table, with_tenants=True) == [(A, "shop"), (B, "")]
    assert read("id", table, with_tenants=True, tenant="shop") == [(A, "shop"), (B, "shop")]
    with pytest.raises(UsageError, match=r"list:2: .* tenant shop"):
        read("id", table, tenant="bank")


def test_column_option_selects_the_field(read):
    assert read("id", f"id,Doc\n{A},{B}\n", column="doc") == [B]
    assert read("key", '{"key": "a", "name": 42}', column="name") == ["42"]


KEY_PIECES = ["a", "ö", "key", " ", '"', "'", ",", ";", "\t", "[", "{", "#", "\\", "\u2028", A]
KEYS = st.lists(
    st.lists(st.sampled_from(KEY_PIECES), min_size=1, max_size=4).map("".join).filter(str.strip),
    min_size=1,
    max_size=4,
)


@pytest.mark.slow
@given(KEYS)
def test_keys_are_read_exactly_or_rejected_and_a_format_makes_any_key_readable(read, keys):
    table = io.StringIO()
    csv.writer(table).writerows([["key"], *([key] for key in keys)])
    files = {
        ListFormat.LINES: ("keys.txt", "\n".join(keys)),
        ListFormat.CSV: ("keys.csv", table.getvalue()),
        ListFormat.JSON: ("keys.json", json.dumps(keys)),
    }
    for file_format, (name, content) in files.items():
        assert read("key", content, name, file_format=file_format) == keys
        try:
            detected = read("key", content, name)
        except UsageError:
            assert file_format is not ListFormat.JSON
        else:
            assert detected == keys


@pytest.mark.parametrize(
    "column", ["tenant_id", "TenantName", "Stele-Tenant", "tenants", "tennant"]
)
def test_column_that_may_be_the_tenant_is_rejected_unless_it_changes_nothing(read, column):
    table, objects = f"key,note,{column}\nk,x,shop\n", json.dumps({"key": "k", column: "shop"})
    for content, name in ((table, "a.csv"), (objects, "a.json")):
        for tenant in ("", "blog"):
            with pytest.raises(UsageError, match=f'(?i)"{column[:5]}.* rename it to tenant'):
                read("key", content, name, tenant=tenant)
        assert read("key", content, name, True, tenant="shop") == [("k", "shop")]
        assert read("key", content, name, True, has_tenants=False) == [("k", "")]
    both = f"key,tenant,{column}\nk,shop,17\nl,,\n"
    assert read("key", both, "a.csv", True) == [("k", "shop"), ("l", "")]


@pytest.mark.parametrize("fields", [{"tenant": 0}, {"tenant": "a", "Tenant": "b"}])
def test_unclear_tenant_is_rejected(read, fields):
    with pytest.raises(UsageError, match="tenant"):
        read("key", json.dumps({"key": "k"} | fields), "a.json")


def test_entries_do_not_depend_on_block_boundaries(read, monkeypatch):
    keys = [key for number in range(1000, 1020) for key in (number, f"a,ü{number}")]
    files = {
        "a.txt": "\r\n".join(map(str, keys)),
        "a.csv": "key\r" + "".join(f'"{key}"\r' for key in keys),
        "a.json": json.dumps(keys, ensure_ascii=False),
        "b.json": json.dumps({"keys": keys}),
    }
    monkeypatch.setattr(lists, "_JSON_PIECE_CHARS_MIN", 1)
    for size in range(4, 12):
        monkeypatch.setattr("cluster.encodings._BLOCK_CHARS", size)
        for name, content in files.items():
            assert read("key", content, name) == [*map(str, keys)]


@pytest.mark.parametrize(("name", "header"), [("a.txt", ""), ("a.csv", "key\n"), ("a.jsonl", "")])
def test_oversized_list_is_rejected_before_its_end(capsys, monkeypatch, tmp_path, name, header):
    monkeypatch.setattr("cluster.erasure.driver._DOCUMENTS_MAX", 100)
    monkeypatch.setattr("cluster.encodings._BLOCK_CHARS", 64)
    monkeypatch.setattr(lists, "_JSON_PIECE_CHARS_MIN", 64)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    (tmp_path / name).write_bytes((header + "\n".join(map(str, range(2000)))).encode() + b"\xff")
    _, errors = stele(capsys, "erase", "--keys-from", name, "--cluster", ".", exit_code=2)
    assert "limited to 100 documents" in errors


@pytest.mark.parametrize(
    ("name", "start", "repeated", "message"),
    [
        ("list", "first\n", "k", "list:2: an entry has more than"),
        ("list.csv", "key\n", "k", "list.csv:2: an entry has more than"),
        ("list.json", '["', "k", "an entry has more than"),
        ("list.json", '["', "k,", "not valid JSON"),
        ("list.json", '{"keys": [', "1,", "an object has more than"),
    ],
)
def test_endless_entry_is_rejected(read, monkeypatch, name, start, repeated, message):
    def read_blocks(*_):
        yield start
        yield from [repeated * 100] * 100
        pytest.fail("the entry was read into memory")

    for limit in ("_LINE_CHARS_MAX", "_COMMAS_PER_OBJECT_MAX", "_JSON_PIECE_CHARS_MIN"):
        monkeypatch.setattr(lists, limit, 4000)
    monkeypatch.setattr("cluster.loading.jsonfiles.OVERSIZED_LINE_BYTES_MAX", 4000)
    monkeypatch.setattr(lists, "read_text_blocks", read_blocks)
    with pytest.raises(UsageError, match=message):
        read("key", "", name)


def test_key_of_a_csv_export_loses_the_apostrophe_that_protects_a_formula(read):
    table = "key,content,encoding\n'+4912,a,excel\n'quoted,b,utf-8\n"
    assert read("key", table, "all.csv") == ["+4912", "'quoted"]
