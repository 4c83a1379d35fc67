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
import io
import json
import re
from collections.abc import Buffer, Iterable, Iterator
from itertools import chain
from typing import Final

from cluster.errors import UsageError
from kvnode.config.encodings import UnreadableFileError, open_text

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
_BLOCK_CHARS: Final = 64 * 1024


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


class _BlockStream(io.RawIOBase):
    """Presents blocks of bytes as a file."""

    def __init__(self, blocks: Iterable[bytes]) -> None:
        self._blocks, self._block = filter(None, blocks), io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        if count := self._block.readinto(buffer):
            return count
        self._block = io.BytesIO(next(self._blocks, b""))
        return self._block.readinto(buffer)


def to_utf_8(head: bytes, rest: Iterable[bytes], encoding: str | None) -> Iterator[bytes]:
    """Yield a text file in UTF-8, in blocks that end with a line unless that line is very long.

    Raises UnreadableFileError. Invalid UTF-8 is passed through, so that the caller can reject only
    the document that has it.
    """
    text = open_text(io.BufferedReader(_BlockStream(chain([head], rest))), head, encoding)
    if text.encoding.startswith("utf-8"):
        text.reconfigure(errors="surrogateescape")
    try:
        while block := text.read(_BLOCK_CHARS) + text.readline(_BLOCK_CHARS):
            yield block.encode(errors="surrogateescape")
    except UnicodeError as error:
        raise UnreadableFileError(
            f"part of the text is not valid {text.encoding}; check whether the file is truncated, "
            "or pass another --encoding"
        ) from error


def count_line_breaks(text: str) -> int:
    return text.count("\n") + text.count("\r") - text.count("\r\n")


def split_lines(
    blocks: Iterable[bytes], limit: int = INPUT_RECORD_BYTES_MAX
) -> Iterator[NumberedLine]:
    """Split a text into numbered lines. Raises UnreadableFileError if a line is far too long."""
    # Latin-1 has one character for each byte, so the limits count bytes, and no byte is invalid.
    text = io.TextIOWrapper(io.BufferedReader(_BlockStream(blocks)), "latin-1", newline="")
    bytes_max = limit + OVERSIZED_LINE_BYTES_MAX
    for number, line in enumerate(iter(lambda: text.readline(bytes_max + 1), ""), 1):
        if len(line) > bytes_max:
            raise UnreadableFileError(
                f"no line break within {OVERSIZED_LINE_BYTES_MAX:,} bytes; check that this is a "
                "text file",
                number,
            )
        yield number, line[: limit + 1].encode("latin-1")
