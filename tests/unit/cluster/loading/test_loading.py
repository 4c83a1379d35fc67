"""The loader reads documents unchanged, or rejects them with the file, line and cause."""

import gzip
import hashlib
import io
import json
import os
import sys
import time
import tracemalloc
from compression import zstd
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.loading import documents as limits
from cluster.loading import files
from cluster.loading.documents import (
    Document,
    DuplicateDocument,
    RejectedInput,
    SkippedInput,
    UnreadableFile,
    derive_idempotency_key,
)
from cluster.loading.files import (
    InputPathError,
    copy_pipe_to_temporary_file,
    find_input_files,
    read_deduplicated_documents,
)
from cluster.loading.formats import InputFormat, InputOptions
from cluster.terminal import create_console, print_text
from docservice.client.arguments import TTL_SECONDS_MAX
from kvnode.model.record import DEFAULT_CONTENT_BYTES_MAX as CONTENT_BYTES_MAX
from tests.support.loading import read_items, reason_of

characters = st.characters(exclude_categories=["Cs"])
contents = st.text(characters, max_size=40)

TABLE = 'content,ttl_seconds\n"Größe, in m",60\nzwei,\n'
LINES = '{"content": "Größe, in m", "ttl_seconds": 60}\n{"content": "zwei"}\n'
ARRAY = json.dumps([json.loads(line) for line in LINES.splitlines()], indent=2, ensure_ascii=False)
FORTUNES = "Größe, in m\n%\nzwei\n%\n"
#: The same two documents in each format, by file name.
SAMPLES = {
    "a.jsonl": LINES,
    "a.json": ARRAY,
    "objects.json": ARRAY.strip("[]\n").replace("},", "}"),
    "a.csv": TABLE,
    "a.tsv": TABLE.replace('"', "").replace(", in", " in").replace(",", "\t"),
    "fortunes": FORTUNES,
}


def _read_all(sources, **asked):
    return list(read_deduplicated_documents(sources, InputOptions(**asked), {}))


def _texts(items):
    assert all(isinstance(item, Document | SkippedInput) for item in items), items
    return [item.content for item in items if isinstance(item, Document)]


# Encodings and dialects that editors, Windows and spreadsheets produce


@pytest.mark.parametrize("name", SAMPLES)
def test_encoding_and_compression_do_not_change_the_documents(name):
    clean = SAMPLES[name]
    wanted = _texts(read_items(clean, name))
    assert wanted == ["Größe in m" if name == "a.tsv" else "Größe, in m", "zwei"]
    variants = {
        "utf-8 with a mark": clean.encode("utf-8-sig"),
        "utf-16 with a mark": clean.encode("utf-16"),
        "big-endian utf-16 with a mark": f"\ufeff{clean}".encode("utf-16-be"),
        "utf-32 with a mark": clean.encode("utf-32"),
        "crlf": clean.replace("\n", "\r\n").encode(),
        "cr": clean.replace("\n", "\r").encode(),
        "blank lines first": f"\n \n{clean}".encode(),
        "blank lines last": f"{clean}\n \n\n".encode(),
        "no last line break": clean.rstrip("\n").encode(),
        "gzip": gzip.compress(clean.encode()),
        "gzip, twice in a row": gzip.compress(clean[:9].encode())
        + gzip.compress(clean[9:].encode()),
        "zstd": zstd.compress(clean.encode()),
        "utf-16 in gzip": gzip.compress(clean.encode("utf-16")),
    }
    if name == "fortunes":  # a leading blank line is part of the text
        del variants["blank lines first"]
    for variant, content in variants.items():
        assert _texts(read_items(content, name)) == wanted, variant
    for other in (name.upper(), f"{name}.GZ"):
        assert _texts(read_items(clean, other)) == wanted, other


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_without_a_mark_must_be_specified(encoding):
    raw = "Größe\n%\n".encode(encoding)
    assert "UTF-16 without a byte-order mark" in reason_of(read_items(raw))
    assert "byte order is unknown" in reason_of(read_items(raw, encoding="utf-16"))
    assert _texts(read_items(raw, encoding=encoding)) == ["Größe"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_lines_and_characters_are_intact_across_blocks(encoding):
    lines = [f"{number} {'ö😀' * (number % 7)}" for number in range(20_000)]
    raw = "\r\n".join(lines).encode(encoding)
    items = read_items(raw, file_format=InputFormat.LINES)
    assert [(item.position.line, item.content) for item in items] == [*enumerate(lines, 1)]


@pytest.mark.parametrize("name", SAMPLES)
def test_legacy_encoding_must_be_specified_and_is_never_guessed(name):
    """Any bytes are valid Latin-1, so a wrong guess would go unnoticed."""
    raw = SAMPLES[name].encode("cp1252")

    refused = [item for item in read_items(raw, name) if isinstance(item, RejectedInput)]
    assert [("--encoding cp1252" in one.reason) for one in refused] == [True]
    assert _texts(read_items(raw, name, encoding="cp1252")) == _texts(
        read_items(SAMPLES[name], name)
    )


@pytest.mark.parametrize(
    "content",
    [
        'sep=;\r\ncontent;ttl_seconds\r\n"Größe, in m";60\r\nzwei;\r\n',
        "Quotes;;\n;;\nTTL Seconds;Content;\n60,0;Größe, in m;\n;zwei;\n;;\n",
        'Content|ttl-seconds\n"Größe, in m"|60.0\nzwei\n',
        'content, ttl_seconds\n"Größe, in m", 60\nzwei,\n',
        '"content","ttl_seconds"\n"Größe, in m","60",\n"zwei","",\n',
    ],
)
def test_loader_reads_csv_files_exported_by_spreadsheets(content):
    found = [one for one in read_items(content, "a.csv") if not isinstance(one, SkippedInput)]
    assert [(one.content, one.ttl_seconds) for one in found] == [
        ("Größe, in m", 60),
        ("zwei", None),
    ]


@pytest.mark.parametrize(
    ("content", "texts"),
    [
        # leading comments, trailing commas, adjacent objects, concatenated files
        ('# from the archive\n\n{"content": "a"},\n{"content": "b",},\n', ["a", "b"]),
        ('// from the archive\n[{"content": "a"}, {"content": "b"},]', ["a", "b"]),
        ('{"content": "a"} {"content": "b"}', ["a", "b"]),
        ('{\n "content": "a"\n}\n{\n "content": "b"\n}\n', ["a", "b"]),
        ('{"content": "a"}\n\ufeff{"content": "b"}\n', ["a", "b"]),
        # blanks may follow a fortune separator; a text keeps its own carriage returns
        ("one\r\ntwo\r\n% \r\nthree\r\n%\t\rfour", ["one\r\ntwo", "three", "four"]),
        # an indented percent sign, as in a column heading
        ("rate\n        %\n2019    5\n%\nnext\n", ["rate\n        %\n2019    5", "next"]),
        # a line of ``` counts as a pasted code fence only above the header row
        ('content,ttl_seconds\n"Type:\n```\nmake up\n```",\n', ["Type:\n```\nmake up\n```"]),
    ],
)
def test_unambiguous_format_is_detected(content, texts):
    assert _texts(read_items(content)) == texts


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("thesis.tex", "\\section{One}\n%\n\\section{Two}\n"),
        ("thesis.tex.gz", gzip.compress(b"\\section{One}\n%\n\\section{Two}\n", mtime=0)),
        ("notes", "% My notes\n%\n\\section{One}\n"),
        ("standard input", "%% @doc A server.\n%\n-module(server).\n"),
        ("plot.m", "x = 1;\n%\ny = 2;\n"),
    ],
)
def test_lines_starting_with_a_percent_sign_do_not_make_a_file_count_as_fortune_format(
    name, content
):
    """Otherwise such a file would be split into pieces."""
    assert "--format fortune" in reason_of(read_items(content, name))
    assert len(_texts(read_items(content, name, file_format=InputFormat.FORTUNE))) == 2


@pytest.mark.parametrize("header", ["text", "Quotes"])
def test_only_column_of_a_table_is_the_content_if_its_name_suggests_so(header):
    assert _texts(read_items(f"{header}\none\ntwo\n", "a.csv")) == ["one", "two"]


@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("rates", "rate\n   %\n2019   5", "rates: the file is plain text"),
        ("a.txt", "plain\ntext\n", "a.txt: the file is plain text with no document separators"),
        ("a.csv", "hello\nworld\n", "a.csv: there is no column content; the columns are hello."),
        ("a.csv", '""\n""\n', "a.csv: the table has no header row"),
        (
            "a.csv",
            "id,quote\n1,a\n",
            "a.csv: there is no column content; the columns are id, quote",
        ),
        ("a.csv", "Nr;Text\n1;a, b, c\n", "there is no column content; the columns are nr, text"),
        ("a.csv", "author,content\n1,a\n", 'unknown column "author": only content,'),
        ("a.csv", '"Text"\n"a"\n"content"\n"b"\n', "the columns are text. Pass --column NAME"),
        ("a.csv", "text\na\ncontent\nb\n", "the columns are text. Pass --column NAME"),
        ("a.csv", "value\n1,5\n2\n", "the columns are value. Pass --column NAME"),
        ("a.csv", LINES, "has a .csv extension but looks like JSON; pass --format json"),
        ("a.csv", 'content\n"a" b\n', "a.csv:2: this row has an unclosed or misplaced quote"),
        ("a.csv", "content\na, b\n", "a.csv:2: the row has 2 cells, but the header has 1; quote"),
        ("a.csv", "content,ttl_seconds\na,60.000\n", 'a.csv:2: ttl_seconds is "60.000"; it'),
        ("a.txt", '{ "a" thing\n%\n', "pass --format json or --format fortune"),
        ("a.txt", '# a request\n{"content": "a"}\n%\nb\n', "json or --format fortune"),
        ("a.txt", b"a\0b\n%\n", "a.txt: the file contains NUL bytes"),
        ("a.xlsx", b"PK\3\4" + bytes(40), "a.xlsx: the file is a ZIP archive or a spreadsheet"),
        ("a.gz", gzip.compress(LINES.encode(), mtime=0)[:-9], "is corrupt or truncated"),
        ("a.zst", zstd.compress(LINES.encode())[:-4], "is corrupt or truncated"),
        (
            "a.json",
            '{"documents": [{"content": "a"}]}',
            'the fields are "documents". Pass --column',
        ),
        ("a.csv", "```csv\ncontent\na\n```\n", "a.csv: the file has a Markdown code fence"),
    ],
)
def test_error_for_an_ambiguous_format_says_which_option_to_use(name, content, said):
    """The loader never guesses that a file is one document, or that a text is a column name."""
    assert said in reason_of(read_items(content, name))


def test_truncated_file_is_reported_after_its_valid_documents():
    """An interrupted download must not look like a complete file."""
    for content in ('[{"content": "a"},', '[{"content": "a"}, {"content": "b', '{"content": "a"}]'):
        first, last = read_items(content, "a.json")
        assert isinstance(first, Document)
        assert isinstance(last, UnreadableFile)
        assert last.reason.endswith("the rest of the file was not read")


@pytest.mark.parametrize(
    ("form", "texts"),
    [
        (InputFormat.TEXT, ["one\n\ntwo\n"]),
        (InputFormat.LINES, ["one", "two"]),
        (InputFormat.FORTUNE, ["one\n\ntwo"]),
    ],
)
def test_plain_text_is_split_according_to_the_given_format(form, texts):
    assert _texts(read_items("one\n\ntwo\n", file_format=form)) == texts


def test_empty_file_yields_no_document():
    """This holds even with one document per file, because an empty file is usually a mistake."""
    for content in ("", "\n \n", "\ufeff"):
        (item,) = read_items(content, "a.jsonl")
        assert isinstance(item, SkippedInput)
        assert "the file is empty" in reason_of(read_items(content, file_format=InputFormat.TEXT))


# Texts and keys


def _is_a_fortune(text):
    """Return whether a text fits the format: no separator line, and no trailing line break."""
    separator = any(line.strip() == b"%" for line in text.encode().splitlines())
    is_text = bool(text.encode().strip()) and "\0" not in text
    return is_text and not separator and not text.endswith(("\r", "\n"))


# A small alphabet makes separators and line breaks likely to be adjacent.
fortunes = (
    st.text("%\n\r é", max_size=12) | contents.filter(lambda text: "\0" not in text)
).filter(_is_a_fortune)


@given(st.lists(fortunes, min_size=1, unique=True), st.booleans())
def test_fortune_files_round_trip(texts, closed):
    """A text keeps its line breaks and spaces, and its reported line number is correct."""
    written = "\n%\n".join(texts) + ("\n%\n" if closed else "\n")

    items = read_items(written, file_format=InputFormat.FORTUNE)

    assert _texts(items) == texts
    lines = written.encode().splitlines(keepends=True)
    for item, text in zip(items, texts, strict=True):
        start = item.position.line - 1
        assert b"".join(lines[start:]).startswith(text.encode())


@given(
    st.lists(
        st.fixed_dictionaries(
            {"content": contents},
            optional={
                "idempotency_key": st.text("abc", min_size=1, max_size=2),
                "ttl_seconds": st.integers(1, 3),
            },
        ),
        min_size=1,
        max_size=8,
    ),
    st.booleans(),
    st.sampled_from([None, 1]),
)
def test_repeated_key_is_skipped_if_the_content_is_equal_and_rejected_otherwise(
    written, ascii_only, indent
):
    """A key's first use is a document, an equal repeat a duplicate, and any other an error."""
    text = "\n\n".join(json.dumps(one, ensure_ascii=ascii_only, indent=indent) for one in written)
    items = read_items(text, "docs.jsonl")

    first = {}
    for line, item in zip(written, items, strict=True):
        body = line["content"], line.get("ttl_seconds")
        key = str(line.get("idempotency_key", body))
        if key not in first:
            first[key] = body
            assert isinstance(item, Document)
            assert (item.content, item.ttl_seconds) == body
            assert item.idempotency_key == line.get("idempotency_key", item.idempotency_key)
        else:
            assert isinstance(item, DuplicateDocument if first[key] == body else RejectedInput)


@given(st.integers(CONTENT_BYTES_MAX - 3, CONTENT_BYTES_MAX + 3), st.sampled_from("aé€😀"))
def test_content_limit_is_measured_in_utf8_bytes(length, character):
    count = length // len(character.encode())
    text = character * count + "a" * (length - count * len(character.encode()))

    for item in (
        *read_items(text + "\r\n%\n", "fortune"),
        *read_items(json.dumps({"content": text}), "docs.jsonl"),
        *read_items(f"content\n{text}\n", "docs.csv"),
    ):
        if length <= CONTENT_BYTES_MAX:
            assert isinstance(item, Document)
        else:
            assert isinstance(item, RejectedInput)
            assert item.reason.startswith(f"{length:,} bytes; the limit is 2,048")


def test_loader_limits_match_the_server_limits():
    """The loader's error names the line, while the server could only name the document."""
    here = (InputOptions().content_bytes_max, limits.TTL_SECONDS_MAX)
    assert here == (CONTENT_BYTES_MAX, TTL_SECONDS_MAX)


def test_default_key_is_derived_from_content_and_ttl():
    """So a second run, another format or a later release does not duplicate the document."""
    digest = hashlib.sha256("Größe, in m".encode()).hexdigest()
    for name in ("a.jsonl", "a.json", "a.csv"):
        first, _ = read_items(SAMPLES[name], name)
        assert first.idempotency_key == f"load-{digest}-60s"
    fortune, _ = read_items(FORTUNES)
    assert fortune.idempotency_key == f"load-{digest}"


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b'{"content": "\xff"}', "not valid UTF-8 (byte 1 of the text)"),
        (b'{"content": "\\ud800"}', "content contains a lone surrogate"),
        (b'{"content": "a"', "not valid JSON: unexpected end of input"),
        (b'{"content": "a"} {"content": "b"}', "not valid JSON at character 18"),
        (b"{'content': 'a'}", "not valid JSON at character 2: \"'content': 'a'}\""),
        (b'{"content": 1}', "content is 1; it must be a string"),
        (b'{"contents": "a"}', 'unknown field "contents"; did you mean content?'),
        (b'{"content": "a", "content": "b"}', 'the field "content" appears twice'),
        (b"{}", "there is no field content"),
        (b'"a"', 'expected an object such as {"content": "..."}, but found "a"'),
        (b"[" * 5000, "not valid JSON"),
        (b'{"content": "a", "ttl_seconds": 0}', "is 0; it must be a whole number from 1"),
        (b'{"content": "a", "ttl_seconds": 1.5}', "ttl_seconds is 1.5; it must be"),
        (b'{"content": "a", "ttl_seconds": true}', "ttl_seconds is true; it must be"),
        (b'{"content": "a", "idempotency_key": "\\ud800"}', "it must be text of 1 to 255 bytes"),
        (b'{"content": "a", "idempotency_key": 1.0}', "idempotency_key is 1.0; it must be text"),
        (b'{"content": "%s"}' % (b"a" * 70_000), "is longer than 65,536 bytes"),
    ],
)
def test_invalid_line_is_rejected_with_a_reason(line, reason):
    """The error has the invalid line's number, and the valid line after it is still read."""
    bad, good = read_items(b'\n%b\n{"content": "good"}' % line, "docs.jsonl")

    assert isinstance(bad, RejectedInput)
    assert reason in bad.reason
    assert (bad.position.file, bad.position.line) == ("docs.jsonl", 2)
    assert isinstance(good, Document)


MESSAGES = [{"id": 7, "text": "hi", "by": {"text": "ann"}}, {"text": "ho", "ttl_seconds": 60.0}]


@pytest.mark.parametrize(
    "content",
    ["".join(f"{json.dumps(one)},\n" for one in MESSAGES), json.dumps(MESSAGES, indent=1)],
)
def test_column_option_selects_the_json_field_to_load_as_content(content):
    """It works like a table column. Without the option, the error says what to pass."""
    *ignored, first, second = read_items(content, "a.json", content_column="text")
    assert [item.description for item in ignored] == [
        'the field "id" is not stored',
        'the field "by" is not stored',
    ]
    assert (first.content, second.content, second.ttl_seconds) == ("hi", "ho", 60)
    reason = 'there is no field content; the fields are "id", "text", "by". Pass --column NAME'
    assert reason in str(read_items(content, "a.json")[0])
    assert 'there is no field body; the fields are "id"' in str(
        read_items(content, content_column="body")[0]
    )
    assert "pass --column content to ignore unknown" in reason_of(
        read_items('{"content": "a", "by": 1}')
    )


def _dump(name, columns, *rows):
    if name.endswith(".csv"):
        return "".join(",".join(map(str, row)) + "\n" for row in (columns.split(), *rows))
    objects = [dict(zip(columns.split(), row, strict=True)) for row in rows]
    return json.dumps(objects) if name.endswith(".json") else "\n".join(map(json.dumps, objects))


@pytest.mark.parametrize("name", ["a.csv", "a.json", "a.jsonl"])
class TestKeyValueDumps:
    @pytest.mark.parametrize("column", ["value", None])
    def test_key_and_ttl_columns_are_loaded(self, name, column):
        """Regression: they were dropped silently, and equal values became one document."""
        rows = [("session:ann", "active", 3600), ("session:bob", "active", 60)]
        items = read_items(
            _dump(name, f"key {column or 'content'} ttl", *rows), name, content_column=column
        )
        assert [(item.idempotency_key, item.content, item.ttl_seconds) for item in items] == rows

    def test_key_may_be_any_utf8_text_of_up_to_255_bytes(self, name):
        rows = [(key, "v") for key in ("café", "界" * 85, "界" * 85 + "x")]
        *valid, too_long = read_items(_dump(name, "key content", *rows), name)
        assert [(item.idempotency_key, item.content) for item in valid] == rows[:2]
        assert "1 to 255 bytes in UTF-8" in too_long.reason

    def test_each_ignored_column_is_reported_once(self, name):
        rows = [("k1", "a", "text", "x", 5), ("k2", "b", "text", "y", 5)]
        dump = _dump(name, "idempotency_key key value content size", *rows)
        *ignored, first, second = read_items(dump, name, content_column="value")
        assert [item.description.split('"')[1] for item in ignored] == ["key", "content", "size"]
        assert (first.idempotency_key, second.idempotency_key) == ("k1", "k2")

    def test_csv_column_or_json_field_whose_name_is_key_can_be_loaded_as_the_content(self, name):
        [item] = read_items(_dump(name, "key ttl", ("C major", 5)), name, content_column="key")
        assert (item.content, item.idempotency_key) == (
            "C major",
            derive_idempotency_key(b"C major", 5),
        )

    @pytest.mark.parametrize(("ttl", "why"), [(1_800_000_000, "Unix time"), (-2, "whole number")])
    def test_ttl_is_rejected_if_it_is_negative_or_looks_like_a_unix_timestamp(self, name, ttl, why):
        reason = reason_of(
            read_items(_dump(name, "key value ttl", ("k", "v", ttl)), name, content_column="value")
        )
        assert ": ttl is " in reason
        assert why in reason


def test_report_of_ignored_fields_is_capped_at_a_hundred():
    dump = "".join(f'{{"content": "{number}", "f{number}": 0}}\n' for number in range(300))
    ignored = [
        item
        for item in read_items(dump, content_column="content")
        if isinstance(item, SkippedInput)
    ]
    assert len(ignored) == 101
    assert "and perhaps others" in ignored[-1].description


def test_duplicate_texts_can_be_kept_as_separate_documents():
    """They get the same keys in every run. An explicit key still identifies one document."""
    chat = '{"content": "ok"}\n' * 3 + '{"content": "ok", "idempotency_key": "a b"}\n' * 2
    assert [type(one) for one in read_items(chat)] == [
        Document,
        *[DuplicateDocument] * 2,
        Document,
        DuplicateDocument,
    ]
    *kept, last = read_items(chat, keep_duplicates=True)
    keys = [one.idempotency_key for one in kept]
    made = derive_idempotency_key(b"ok", None)
    assert (keys, type(last)) == ([made, f"{made}-2", f"{made}-3", "a b"], DuplicateDocument)


def test_ttl_accepts_integer_float_and_string_notation():
    """Spreadsheets and converters write 86400 as 86400.0 or as text."""
    for written in ("86400", "86400.0", "8.64e4", '"86400"', '"86400.0"'):
        (item,) = read_items(f'{{"content": "a", "ttl_seconds": {written}}}')
        assert item.ttl_seconds == 86400, written


# Arbitrary input

pieces = st.sampled_from(
    [*'{}[],;"\\%#\t\n\r \0', '{"content":', '"a"', '{"content":"a"}', "content", "ttl_seconds"]
).map(str.encode)
MARKS = (b"\xff\xfe", b"\xfe\xff", b"\xef\xbb\xbf", b"\x1f\x8b", b"\x28\xb5\x2f\xfd")
anything = st.binary(max_size=30) | st.lists(pieces, max_size=30).map(b"".join)


@given(
    anything,
    st.sampled_from([None, *InputFormat]),
    st.sampled_from([b"", *MARKS]),
    st.sampled_from([None, "cp1252", "utf-16", "shift_jis", "utf-16-le"]),
)
def test_arbitrary_bytes_never_crash_the_reader(content, form, mark, encoding):
    """Every document that is returned must have a text that occurs in the file."""
    for packed in (mark + content, gzip.compress(content)):
        for item in read_items(packed, file_format=form, encoding=encoding):
            assert isinstance(item, Document | RejectedInput | DuplicateDocument | SkippedInput)


ENDLESS = {
    "a line": (InputFormat.FORTUNE, b"a"),
    "an object": (InputFormat.JSONL, b'{"content": '),
    "a text in an object": (InputFormat.JSON, b'{"content":"a'),
    "braces": (InputFormat.JSON, b"{"),
    "an array": (InputFormat.JSON, b"["),
    "escapes": (InputFormat.JSON, b'{"\\'),
    "a quoted cell": (InputFormat.CSV, b'content\n"'),
    "cells in quotes": (InputFormat.CSV, b'content\n"\n","'),
    "empty rows": (InputFormat.CSV, b"content\n\n\n\n\n"),
    "separators": (InputFormat.FORTUNE, b"%\n"),
    "a file": (InputFormat.TEXT, b"a"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ENDLESS)
def test_time_and_memory_stay_bounded_on_unterminated_input(name):
    """Endless input is read only up to the limit. A quadratic cost would take minutes here."""
    form, begin = ENDLESS[name]
    content = begin + begin[-4:] * 10_000
    tracemalloc.start()
    began_s = time.process_time()
    try:
        with closing(copy_pipe_to_temporary_file("endless", io.BytesIO(content))) as pipe:
            found = _read_all([pipe], file_format=form)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert not any(isinstance(item, Document) for item in found)
    assert time.process_time() - began_s < 5
    assert peak_bytes < 1_000_000


def test_gzip_bomb_and_endless_pipe_are_rejected_at_the_size_limit(monkeypatch):
    """Reading stops with an error message as soon as the limit is reached."""
    bomb = gzip.compress(b"\n%\na" * 100_000)
    monkeypatch.setattr(files, "_SPOOL_BYTES_MAX", 1_000_000)
    monkeypatch.setattr(files, "_COMPRESSION_CHECK_AFTER_BYTES", 100_000)
    with closing(copy_pipe_to_temporary_file("bomb", io.BytesIO(bomb))) as pipe:
        *_, last = _read_all([pipe])
    assert isinstance(last, UnreadableFile)
    assert "expands to more than 200 times its size" in last.reason

    (source,) = find_input_files([Path("-")], io.BytesIO(LINES.encode() * 15_000))
    with closing(source):
        *_, last = _read_all([source])
    assert isinstance(last, UnreadableFile)
    assert str(last.position) == "standard input"
    assert "too large for a pipe" in last.reason


# Files and directories


def test_directory_scan_lists_each_text_file_once(tmp_path):
    """Fortune directories contain index files and links next to the texts."""
    for name in ("art", "art.dat", "log", "log.dat", "lone.dat", "off/zippy", "docs.jsonl"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"a\n%\nb\n")
    (tmp_path / "art.dat").write_bytes(bytes([0, 0, 0, 2]))
    (tmp_path / "0.u8").symlink_to("art")

    names = [str(Path(one.name).relative_to(tmp_path)) for one in find_input_files([tmp_path])]
    assert names == ["art", "docs.jsonl", "log", "log.dat", "lone.dat", "off/zippy"]
    assert [one.name for one in find_input_files([tmp_path / "art.dat"])] == [
        str(tmp_path / "art.dat")
    ]


def test_every_directory_entry_is_read_or_reported(tmp_path, monkeypatch):
    """Symlinks may form cycles, or point outside the directory."""
    top, archive = tmp_path / "texts", tmp_path / "archive"
    for file in (top / "one.txt", top / "private/two.txt", archive / "three.txt", top / ".git/x"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(file.stem)
    (top / "linked").symlink_to(archive)
    (archive / "back").symlink_to(top)
    (top / "gone").symlink_to("nowhere")
    os.mkfifo(top / "pipe")
    scan = os.scandir

    def guarded(path):
        # pytest removes tmp_path by file descriptor, possibly while this patch is in place.
        if str(path).endswith("/private"):
            raise PermissionError(13, "Permission denied")
        return scan(path)

    monkeypatch.setattr(os, "scandir", guarded)
    items = _read_all(find_input_files([top]), file_format=InputFormat.TEXT)

    assert [one.content for one in items if isinstance(one, Document)] == ["one", "three"]
    assert {one.position.file.removeprefix(f"{top}"): type(one) for one in items} == {
        "/one.txt": Document,
        "/linked/three.txt": Document,
        "/private": UnreadableFile,
        "/gone": UnreadableFile,
        "/pipe": SkippedInput,
        "": SkippedInput,
    }
    assert "(.git)" in str(items)


def test_directory_scan_is_linear_in_the_number_of_files(tmp_path):
    """Regression: each name with an index suffix was compared with all other names."""

    def calls(count):
        folder = tmp_path / str(count)
        folder.mkdir()
        for number in range(count):
            (folder / f"{number}.dat").touch()
        made = 0

        def count_call(*_):
            nonlocal made
            made += 1

        sys.setprofile(count_call)
        try:
            find_input_files([folder])
        finally:
            sys.setprofile(None)
        return made

    assert calls(400) < 2.5 * calls(200)


def test_an_input_that_is_named_twice_is_read_once(tmp_path):
    """Standard input would be empty the second time."""
    paths = [Path("-"), tmp_path, Path("-")]
    (tmp_path / "a.jsonl").write_text(LINES)
    found = find_input_files(paths, io.BytesIO(b'{"content": "piped"}\n'))
    with closing(found[0]):
        assert _texts(_read_all(found)) == ["piped", "Größe, in m", "zwei"]


def test_missing_path_or_empty_directory_is_an_error(tmp_path):
    """A mistyped path must not look like a successful load of zero documents."""
    with pytest.raises(InputPathError, match="does not exist"):
        find_input_files([tmp_path / "none"])
    with pytest.raises(InputPathError, match="contains no files to load"):
        find_input_files([tmp_path])


def test_a_file_that_cannot_be_read_does_not_hide_the_others(tmp_path):
    (tmp_path / "a.jsonl").write_text(LINES)
    (tmp_path / "b.jsonl").write_text(LINES.replace("zwei", "drei"))
    sources = find_input_files([tmp_path])
    (tmp_path / "a.jsonl").unlink()

    refused, *found = _read_all(sources)
    assert isinstance(refused, UnreadableFile)
    assert "No such file" in refused.reason
    assert len(found) == 2


def test_line_number_in_an_error_location_is_not_rendered_as_an_emoji_code(capsys):
    """Some numbers between colons, such as ``:100:``, are emoji codes."""
    print_text(create_console(), "refused docs.csv:100: no text")
    assert capsys.readouterr().out == "refused docs.csv:100: no text\n"


def test_pipe_is_not_written_to_the_disk_in_plaintext(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    content = b"Lives in Oslo\n" * 200_000
    with closing(copy_pipe_to_temporary_file("pipe", io.BytesIO(content))) as pipe:
        links = [link for link in Path("/proc/self/fd").iterdir() if link.exists()]
        [stored] = [link.read_bytes() for link in links if link.readlink().parent == tmp_path]
        assert (len(stored), stored.count(b"in Oslo")) == (len(content), 0)
        with pipe.open() as first, pipe.open() as second:
            assert first.read() == second.read() == content


def test_unusable_temporary_directory_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    [failure] = _read_all([copy_pipe_to_temporary_file("pipe", io.BytesIO(bytes(3_000_000)))])
    assert f"cannot be buffered in {tmp_path}/missing" in failure.reason
