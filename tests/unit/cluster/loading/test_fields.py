"""No option or advice makes ``stele load`` drop a field that changes a document's meaning."""

import base64
import csv
import io
import json
import re
import shlex
from unittest.mock import ANY

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.loading.documents import Document, RejectedInput, derive_idempotency_key
from cluster.loading.escapes import Escapes
from docservice.client import Client
from docservice.standin import server as standin
from tests.support.commands import stele
from tests.support.loading import read_items, reason_of

LOGO = {
    "content": "/9j/4AAQ",
    "encoding": "base64",
    "idempotency_key": "logo",
    "ttl_seconds": 60,
    "attributes": {"media_type": "image/jpeg"},
}
TEXT = {"content": "C:\\new\n", "idempotency_key": "text"}
WITH_ID = {
    "id": "5e3e01e3-4178-84b0-a206-987c857c05e6",
    "content": "text",
    "created_at_ms": 1798296762836,
    "expires_at_ms": 1798296822836,
}


def dump(name, *records):
    if name.endswith(".jsonl"):
        return "".join(json.dumps(record) + "\n" for record in records)
    text = io.StringIO()
    table = csv.DictWriter(text, {name: 0 for record in records for name in record})
    table.writeheader()
    table.writerows(records)
    return text.getvalue()


@pytest.fixture
def follow_advice(capsys, tmp_path):
    """Load a file, adding the first advised options until it succeeds. Returns its documents."""

    def follow(name, content, *options):
        (path := tmp_path / name).write_bytes(content.encode(errors="surrogateescape"))
        for _ in range(4):
            out, errors = stele(capsys, "load", "--dry-run", str(path), *options, exit_code=ANY)
            if "stele: " not in errors:
                return [json.loads(line) for line in out.splitlines()]
            advice = re.search(r"pass (--with-ids|(?:--[a-z-]+ \w+ ?)+)", errors)
            assert advice, errors
            options = (*options, *shlex.split(advice[1]))
        raise AssertionError(f"the advice does not help: {options}")

    return follow


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
class TestFields:
    @given(
        st.binary(min_size=1, max_size=200),
        st.sampled_from([str, str.upper, str.title, lambda name: name.title().replace("_", "")]),
        st.sampled_from(["key ttl media_type", "idempotency_key ttl_seconds content_type"]),
        st.sampled_from([base64.b64encode, base64.encodebytes]),
    )
    def test_column_option_keeps_every_property_in_any_spelling(
        self, name, content, spell, names, encode
    ):
        values = ("k", 60, "image/png", "base64", encode(content).decode(), 6)
        fields = map(spell, [*names.split(), "encoding", "value", "size"])
        record = dict(zip(fields, values, strict=True))
        skipped, item = read_items(dump(name, record), name, content_column="value")
        assert "size" in skipped.description.lower()
        assert (item.content_as_bytes, item.idempotency_key) == (content, "k")
        assert (item.ttl_seconds, item.attributes) == (60, {"media_type": "image/png"})

    def test_advice_for_an_unknown_field_keeps_the_document(self, name, follow_advice):
        assert follow_advice(name, dump(name, LOGO | {"size": 6}, TEXT)) == [LOGO, TEXT]

    @pytest.mark.parametrize(
        ("field", "value", "meaning"),
        [
            ("expires_at", "2030-01-01", "expiry"),
            ("delete_at", "2030-01-01", "expiry"),
            ("PTTL", 60_000, "expiry"),
            ("ttl_secs", 60, "expiry"),
            ("isBase64Encoded", True, "encoding"),
            ("format", "base64", "encoding"),
            ("compression", "gzip", "encoding"),
            ("idempotency_kye", "k", "key"),
            ("cache_key", "k", "key"),
            ("type", "image/png", "media type"),
        ],
    )
    def test_near_miss_is_dropped_only_by_name(self, name, field, value, meaning):
        content = dump(name, {"content": "aGk=", field: value})
        reason = reason_of(read_items(content, name, content_column="content"))
        assert f"may be the document's {meaning}" in reason
        skipped, item = read_items(content, name, ignored_fields=(reason.split()[-1],))
        assert field.lower() in skipped.description.lower()
        assert item.content == "aGk="

    @pytest.mark.parametrize(
        "fields",
        [{"is_base64": False}, {"pttl": -1}, {"media_type": "photo"}, {"ttl": 5, "pttl": 5000}],
    )
    def test_field_that_changes_nothing_is_dropped(self, name, fields):
        *_, item = read_items(dump(name, {"content": "a"} | fields), name, content_column="content")
        assert isinstance(item, Document)

    def test_overriding_an_unsupported_encoding_still_decodes_base64(self, name, follow_advice):
        content = dump(name, LOGO, TEXT | {"encoding": "latin-1"})
        assert follow_advice(name, content) == [LOGO, TEXT]

    def test_column_whose_name_mentions_base64_is_not_stored_as_text(self, name, follow_advice):
        [item] = follow_advice(name, dump(name, {"data_b64": "aGk="}), "--column", "data_b64")
        assert item["content"] == "hi"

    @pytest.mark.parametrize("options", [{}, {"content_column": "content"}])
    def test_export_with_ids_is_not_loaded_as_plain_documents(self, name, options):
        reason = reason_of(read_items(dump(name, WITH_ID), name, **options))
        assert "--with-ids" in reason
        assert "--column" not in reason


def test_export_with_ids_loads_after_a_pass_through_pandas(follow_advice):
    passed = WITH_ID | {"expires_at_ms": 1798296822836.0, "encoding": None, "attributes": None}
    assert follow_advice("a.jsonl", dump("a.jsonl", passed)) == [WITH_ID]
    assert follow_advice("a.json", "\ufeff" + json.dumps([passed], indent=1)) == [WITH_ID]


@pytest.mark.parametrize(
    ("fields", "message"),
    [({"ttl": 5}, '"ttl" would be lost'), ({"encoding": "base64", "content": "?"}, "Base64")],
)
def test_export_with_ids_is_rejected_if_it_was_edited(capsys, fields, message):
    content = json.dumps(WITH_ID | fields).encode()
    assert message in stele(capsys, "load", "--with-ids", "-", content=content, exit_code=2)[1]


#: LOGO and TEXT, in the layouts of other tools.
DUMPS = {
    "pandas.jsonl": r"""{"content":"\/9j\/4AAQ","encoding":"base64","idempotency_key":"logo","ttl_seconds":60.0,"attributes":{"media_type":"image\/jpeg"}}
{"content":"C:\\new\n","encoding":null,"idempotency_key":"text","ttl_seconds":NaN,"attributes":null}
""",  # noqa: E501
    "pandas.csv": """,Unnamed: 0,content,encoding,idempotency_key,ttl_seconds,attributes
0,0,/9j/4AAQ,base64,logo,60.0,{'media_type': 'image/jpeg'}
1,1,"C:\\new\n",,text,,
""",
    "jq-seq": f"\x1e{json.dumps(LOGO)}\n\x1e{json.dumps(TEXT)}\n",
    "bytea.csv": "key,content,ttl,media_type\nlogo,\\xffd8ffe00010,60,image/jpeg\n"
    "text,\\x433a5c6e65770a,,\n",
    "copy.tsv": "key\tcontent\tencoding\tttl\tmedia_type\n"
    "logo\t/9j/\\n4AAQ\tbase64\t60\timage/jpeg\ntext\tC:\\\\new\\n\t\\N\t\\N\t\\N\n",
    "copy-bytea.tsv": "key\tcontent\tttl\tmedia_type\nlogo\t\\\\xffd8ffe00010\t60\timage/jpeg\n"
    "text\t\\\\x433a5c6e65770a\t\\N\t\\N\n",
    "copy.jsonl": dump("a.jsonl", LOGO, TEXT | {"note": '"'}).replace("\\", "\\\\"),
    "redis-cli.csv": 'key,content,ttl,media_type\nlogo,"\\xff\\xd8\\xff\\xe0\\x00\\x10",60,'
    'image/jpeg\ntext,"C:\\\\new\\n",-1,\n',
    "redis-cli.jsonl": '{"key":"logo","content":"\udcff\udcd8\udcff\udce0\\u0000\\u0010","ttl":60,'
    '"media_type":"image/jpeg"}\n{"key":"text","content":"C:\\\\new\\n","ttl":-1}\n',
}


@pytest.mark.parametrize("name", DUMPS)
def test_dump_of_another_tool_gives_the_original_documents(follow_advice, name):
    assert follow_advice(name, DUMPS[name]) == [LOGO, TEXT]


@given(st.lists(st.text('a\\nN"\t\n\r é', min_size=1).filter(str.strip), min_size=1, unique=True))
def test_copy_text_is_never_misread(texts):
    """With the option it is read exactly. Without it, any text with an escape is rejected."""
    escapes = str.maketrans({"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r"})
    table = "content\tttl\n" + "".join(f"{text.translate(escapes)}\t\\N\n" for text in texts)
    assert [item.content for item in read_items(table, "a.tsv", escapes=Escapes.BACKSLASH)] == texts
    assert all(isinstance(item, RejectedInput) for item in read_items(table, "a.tsv"))


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.tsv", "content\nfine\ntwo\\nlines\n", r"a.tsv:3: the backslash in two\nlines"),
        ("a.tsv", 'content\nfine\n"quoted"\n', 'a.tsv:3: the quotes of "quoted"'),
        ("a.csv", " key | content \n-----+---------\n a   | x\n", "psql --csv"),
        ("a.csv", "content|key\n(0 rows)\n", "footer of psql"),
        ("a.csv", "content\nb'\\xff'\n", "Python's notation for bytes"),
        ("a.csv", ",content\n007,a\n", '"007" is in a column without a name'),
        ("a.json", '{"content": {"0": "a"}}', 'orient="records"'),
        ("a.json", '{"columns": ["content"], "data": [["a"]]}', 'orient="records"'),
        ("a.json", '{"user:1": "a", "user:2": "b"}', "to_entries"),
        ("a.json", '{"content": "a", "Key": "b", "KEY": "c"}', "mean the same"),
        ("dump.rdb", b"REDIS0010\xfa\0", "Redis snapshot"),
    ],
)
def test_ambiguous_dump_gives_no_document(name, content, message):
    assert message in reason_of(read_items(content, name))


@pytest.mark.parametrize(
    ("name", "content", "text"),
    [
        ("a.tsv", "content\nC:\\Users\\new\n", "C:\\Users\\new"),
        ("a.tsv", 'content\n"say ""a\\n"""\n', 'say "a\\n"'),
        ("a.csv", "content\nC:\\new\n", "C:\\new"),
        ("a.csv", '"content","key"\n"\\x6869","export-1"\n', "\\x6869"),
    ],
)
def test_backslash_that_cannot_be_an_escape_is_kept(name, content, text):
    assert [item.content for item in read_items(content, name)] == [text]


def test_text_that_looks_like_bytea_survives_export_and_load():
    exported = Document(("a", 1, 0), "\\x6869", "key").as_json()
    assert [item.content for item in read_items(json.dumps(exported))] == ["\\x6869"]


def test_null_attribute_keeps_the_derived_key_of_release_0_2():
    [item] = read_items('{"content": "a", "attributes": {"media_type": null}}')
    assert item.idempotency_key == derive_idempotency_key(b"a", None, 0, {"media_type": None})


@pytest.mark.parametrize("fields", [{"Key": "code"}, {"TTL": 60}, {"media_type": "text/html"}])
def test_record_that_release_0_2_stored_without_a_field_is_not_duplicated(capsys, fields):
    content = json.dumps({"Value": "123456"} | fields).encode()
    with standin.server() as url, Client([url]) as client:
        load = ("load", "-", "--url", url, "--column", "Value")
        old = client.create("123456", key=derive_idempotency_key(b"123456", None))
        assert f" rm {old.id}`" in stele(capsys, *load, content=content, exit_code=1)[0]
        client.delete(old.id)
        assert json.loads(stele(capsys, *load, "-o", "json", content=content)[0])["created"] == 1


def test_rejections_that_differ_only_in_values_are_listed_five_times(capsys):
    content = dump("a.jsonl", *({"content": "a" * size} for size in range(2049, 2059))).encode()
    _, errors = stele(capsys, "load", "-", "--dry-run", content=content, exit_code=1)
    assert "refused 5 more" in errors
    assert "config set documents.content_bytes_max 1000000" in errors


@pytest.mark.parametrize(
    "options",
    [
        "--ignore Encoding",
        "--format lines --content-encoding base64",
        "--with-ids --escapes backslash",
        "--by-name --format text",
        "--prefix v2/",
        "--format text --media-type png",
    ],
)
def test_option_that_would_be_ignored_or_harmful_is_rejected(capsys, options):
    _, error = stele(capsys, "load", "-", "--dry-run", *options.split(), content=b"a", exit_code=2)
    assert error.startswith("stele: --")


@pytest.mark.parametrize("name", ["a.csv", "a.jsonl"])
def test_advice_keeps_tenants_and_subjects(capsys, tmp_path, follow_advice, name):
    def errors_of(field, *options, exit_code=ANY):
        (tmp_path / name).write_text(dump(name, {"content": "x", "note": "n", field: "shop"}))
        arguments = "load", "--dry-run", str(tmp_path / name), "--cluster", str(tmp_path), *options
        return " ".join(stele(capsys, *arguments, exit_code=exit_code)[1].split())

    owned = dump(name, {"content": "x", "tenant": "shop", "note": "n"})
    assert follow_advice(name, owned, "--cluster", str(tmp_path))[0]["tenant"] == "shop"
    for field, right in (("subject", "subjects"), ("tenant_id", "tenant")):
        assert f"rename it to {right}; if not, pass --ignore {field}" in errors_of(field)
        assert f"rename it to {right}" in errors_of(field, "--column=content", exit_code=1)
        assert "rename" not in errors_of(field, "--column=content", "--ignore", field, exit_code=0)
    errors_of("tenant_id", "--column=content", "--tenant=shop", exit_code=0)


@pytest.mark.parametrize(
    ("cell", "subjects"),
    [
        *((cell, None) for cell in ("['a' 'b']", "['a', 'b'\n \"c\"]", "[1 2]", "[42.0]")),
        *((cell, None) for cell in ("42.0", "1.23457E+15", "1e+16")),
        *((cell, [cell]) for cell in ("42", "007", "1.5", "12e34", "Ann Lee")),
        ('["42.0"]', ["42.0"]),
        (repr(["a' 'b", "c\"'", 7]), ["a' 'b", "c\"'", "7"]),
    ],
)
def test_cell_gives_the_right_subjects_or_an_error(capsys, tmp_path, cell, subjects):
    (path := tmp_path / "a.csv").write_text(dump("a.csv", {"content": "x", "subjects": cell}))
    out, _ = stele(capsys, "load", "--dry-run", str(path), exit_code=subjects is None)
    assert json.loads(out or "{}").get("subjects") == subjects
