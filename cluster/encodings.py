"""Converts text files to UTF-8, and splits them into lines.

Rules
-----
1. A line ends with LF, CR LF or CR (Unix, Windows and old spreadsheets). Lines keep their endings,
   so joining them restores the text.
2. A line that exceeds the size limit is truncated to slightly more than the limit, so callers still
   see that it is too long. Reading continues with the next line. Reading stops if there is no line
   break within ``OVERSIZED_LINE_BYTES_MAX``.
"""

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from typing import Final

from cluster.errors import UsageError
from kvnode.config.encodings import UTF_8, UnreadableFileError

#: The default size limit of an input line, CSV row or JSON object. ``input_record_bytes_max``
#: returns a higher limit if the cluster allows large documents.
INPUT_RECORD_BYTES_MAX: Final = 64 * 1024
#: Reading fails if an oversized line continues for this many bytes without a line break.
OVERSIZED_LINE_BYTES_MAX: Final = 16 * 1024 * 1024
#: A line's number, counted from 1, and its bytes.
NumberedLine = tuple[int, bytes]
_SHOWN_VALUE_CHARS_MAX: Final = 40
#: A node key, a cluster secret, or a line of a PEM file. Once shortened, it is unrecognisable.
_KEY_LINE_PATTERN: Final = re.compile(r"[A-Za-z0-9+/]{64}")
#: Python codecs that are not file encodings, or that would interpret escapes in the text.
_CODECS_UNSUITABLE_FOR_FILES: Final = (
    "idna",
    "punycode",
    "raw-unicode-escape",
    "unicode-escape",
    "undefined",
)
#: Encodings in which any bytes are valid, so that decoding cannot reveal a wrong choice.
_WESTERN_CODE_PAGES: Final = ("cp1252", "iso8859-1", "iso8859-15")
#: Common characters in UTF-8. In a Western code page, the same bytes are nonsense such as "Ã¶".
_UTF_8_CHARACTER_PATTERN: Final = re.compile(
    rb"[\xc2\xc3\xd0\xd1][\x80-\xbf]|[\xe2-\xe9\xf0][\x80-\xbf]{2}"
)


def input_record_bytes_max(content_bytes_max: int) -> int:
    """Return the size limit for one line, CSV row or JSON object in an input file.

    It is much larger than the content limit, because a JSON escape takes up to six bytes per byte
    of content.
    """
    return max(INPUT_RECORD_BYTES_MAX, 6 * content_bytes_max + 32 * 1024)


def format_value(value: object) -> str:
    """Format an input value for a message: shortened, and without control characters."""
    if isinstance(value, str) and _KEY_LINE_PATTERN.fullmatch(value):
        return "<64 characters that may be a key>"
    text = json.dumps(value, default=str, ensure_ascii=False)
    text = "".join(char if char.isprintable() else "?" for char in text)
    return text if len(text) <= _SHOWN_VALUE_CHARS_MAX else f"{text[:_SHOWN_VALUE_CHARS_MAX]}..."


def canonical_encoding(name: str | None) -> str | None:
    """Return Python's canonical name for the value of ``--encoding``. Raises UsageError."""
    if name is None:
        return None
    try:
        canonical = codecs.lookup(name).name.replace("_", "-")
        # Raises LookupError for codecs that do not produce text, such as hex.
        bytes(4).decode(canonical, errors="replace")
    except LookupError, ValueError, UnicodeError:
        canonical = "undefined"
    if canonical in _CODECS_UNSUITABLE_FOR_FILES:
        raise UsageError(
            f"--encoding {format_value(name)} is not a known encoding. Use a name such as utf-8 "
            "or cp1252."
        )
    return canonical


def to_utf_8(blocks: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    """Convert text from ``encoding`` to UTF-8.

    Raises UnreadableFileError if the text is not valid in that encoding. Text that is already UTF-8
    is passed through without validation.
    """
    if encoding == UTF_8:
        yield from blocks
        return
    if encoding in _WESTERN_CODE_PAGES:
        blocks = _reject_utf_8(blocks, encoding)
    try:
        for text in codecs.iterdecode(blocks, encoding):
            yield text.encode()
    except UnicodeError as error:
        raise UnreadableFileError(
            f"part of the text is not valid {encoding}; check whether the file is truncated, or "
            "pass another --encoding"
        ) from error


def _reject_utf_8(blocks: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    """Yield the blocks, but raise UnreadableFileError for a block with a line in UTF-8.

    ``--encoding`` applies to all files of a load, although often only one of them needs it.
    """
    first_line = 1
    for block in blocks:
        lines = block.splitlines() if _UTF_8_CHARACTER_PATTERN.search(block) else []
        for number, line in enumerate(lines, first_line):
            text = line.decode(errors="replace")
            if "\ufffd" not in text and _UTF_8_CHARACTER_PATTERN.search(line):
                raise UnreadableFileError(
                    f"{format_value(text)} is UTF-8, which --encoding {encoding} would garble; "
                    "read this file without --encoding",
                    number,
                )
        first_line += block.count(b"\n")
        yield block


def keep_crlf_together(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the same bytes, moving block boundaries so that no CR LF pair is split."""
    pending_cr = b""
    for block in blocks:
        joined = pending_cr + block
        pending_cr = joined[-1:] if joined.endswith(b"\r") else b""
        yield joined[:-1] if pending_cr else joined
    yield pending_cr


def count_line_breaks(text: str) -> int:
    return text.count("\n") + text.count("\r") - text.count("\r\n")


def split_lines(
    blocks: Iterable[bytes], limit: int = INPUT_RECORD_BYTES_MAX
) -> Iterator[NumberedLine]:
    """Split a text into numbered lines. Raises UnreadableFileError if a line is far too long."""
    number = 1
    partial_line = b""
    dropped = 0
    for block in keep_crlf_together(blocks):
        for piece in block.splitlines(keepends=True):
            line = partial_line + piece if partial_line else piece
            if line.endswith((b"\n", b"\r")):
                yield number, line[: limit + 1]
                number, partial_line, dropped = number + 1, b"", 0
                continue
            partial_line = line[: limit + 1]
            dropped += len(line) - len(partial_line)
            if dropped > OVERSIZED_LINE_BYTES_MAX:
                raise UnreadableFileError(
                    f"no line break within {OVERSIZED_LINE_BYTES_MAX:,} bytes; check that "
                    "this is a text file",
                    number,
                )
    if partial_line:
        yield number, partial_line
