"""Converts text files to UTF-8, and splits them into lines.

Rules
-----
1. A line ends with LF, CR LF or CR (Unix, Windows and old spreadsheets). Lines keep their endings,
   so joining them restores the text.
2. A line that is too long for any document is truncated just past the limit, and reading continues
   with the next line. Reading stops if there is no line break within ``ENDLESS_BYTES``.
"""

import codecs
import json
from collections.abc import Iterable, Iterator
from typing import Final

from cluster.errors import UsageError

UTF_8: Final = "utf-8"
#: The size limit of a line, row or object. ``entry_bytes_max`` raises it for large documents.
ENTRY_BYTES_MAX: Final = 64 * 1024
ENDLESS_BYTES: Final = 16 * 1024 * 1024
#: A line's number, counted from 1, and its bytes.
Line = tuple[int, bytes]
_SHOWN_MAX: Final = 40
#: UTF-32 must come first, because its byte-order mark starts with that of UTF-16.
_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF8: UTF_8,
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
#: Python codecs that are not file encodings, or that would interpret escapes in the text.
_NO_ENCODINGS: Final = ("idna", "punycode", "raw-unicode-escape", "unicode-escape", "undefined")
#: The magic numbers of binary formats, each with a description and advice.
_SIGNATURES: Final = {
    b"PK\x03\x04": "a ZIP archive or a spreadsheet; save the sheet as CSV, or unpack the archive",
    b"\xd0\xcf\x11\xe0": "a Microsoft Office document or spreadsheet; save it as CSV",
    b"BZh": "compressed with bzip2; decompress it first: bunzip2 -c FILE | stele load -",
    b"\xfd7zXZ\0": "compressed with xz; decompress it first: xz -dc FILE | stele load -",
    b"\x1f\x8b": "compressed with gzip (perhaps twice); decompress it first",
    b"\x28\xb5\x2f\xfd": "compressed with zstd (perhaps twice); decompress it first",
    b"%PDF-": "a PDF document; save its text as a text file",
}


class Unreadable(Exception):
    """A file, or the rest of it, cannot be read.

    Args:
        reason: The problem and the fix, without the file name.
        line: The line at which reading stopped, or 0 if the whole file is rejected.
    """

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(reason)
        self.line = line


def entry_bytes_max(content_bytes_max: int) -> int:
    """Return a size limit that fits any document in any format. A JSON escape takes six bytes."""
    return max(ENTRY_BYTES_MAX, 6 * content_bytes_max + 32 * 1024)


def shown(value: object) -> str:
    """Format an input value for a message: shortened, and without control characters."""
    text = json.dumps(value, default=str, ensure_ascii=False)
    text = "".join(one if one.isprintable() else "?" for one in text)
    return text if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}..."


def known_encoding(name: str | None) -> str | None:
    """Return Python's canonical name for the value of ``--encoding``. Raises UsageError."""
    if name is None:
        return None
    try:
        found = codecs.lookup(name).name.replace("_", "-")
        # Raises LookupError for codecs that do not produce text, such as hex.
        bytes(4).decode(found, errors="replace")
    except (LookupError, ValueError, UnicodeError):
        found = "undefined"
    if found in _NO_ENCODINGS:
        raise UsageError(
            f"--encoding {shown(name)} is not a known encoding. Use a name such as utf-8 or cp1252."
        )
    return found


def recognise(head: bytes, asked: str | None = None) -> tuple[str, int]:
    """Return a file's encoding and the length of its byte-order mark. Raises Unreadable.

    Args:
        head: The start of the file; at least a few hundred bytes.
        asked: The encoding that the user specified. It applies only without a byte-order mark.
    """
    for mark, encoding in _MARKS.items():
        if head.startswith(mark):
            return encoding, len(mark)
    for signature, what in _SIGNATURES.items():
        if head.startswith(signature):
            raise Unreadable(f"the file is {what}")
    # The names utf-16 and utf-32 leave the byte order open.
    if asked is not None and asked not in ("utf-16", "utf-32"):
        return asked, 0
    if b"\0" not in head:
        if asked is None:
            return UTF_8, 0
        raise Unreadable(
            f"the file has no byte-order mark; pass --encoding {asked}-le or {asked}-be"
        )
    for encoding, nuls in (("utf-16-le", [1, 3]), ("utf-16-be", [0, 2])):
        first = [at for at, byte in enumerate(head[:4]) if byte == 0]
        if len(head) >= 4 and first == nuls and _is_text(head, encoding):
            return encoding, 0
    raise Unreadable(
        "the file contains NUL bytes; if it is text, specify its encoding, such as --encoding "
        "utf-16-le"
    )


def _is_text(head: bytes, encoding: str) -> bool:
    """Return whether ``head`` decodes without errors or NULs. It may end in mid-character."""
    try:
        return "\0" not in codecs.getincrementaldecoder(encoding)().decode(head)
    except UnicodeError:
        return False


def in_utf_8(blocks: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    """Convert text to UTF-8. UTF-8 input is passed through unvalidated. Raises Unreadable."""
    if encoding == UTF_8:
        yield from blocks
        return
    try:
        for text in codecs.iterdecode(blocks, encoding):
            yield text.encode()
    except UnicodeError as error:
        raise Unreadable(
            f"the text is not valid {encoding} from here on; check whether the file is truncated, "
            "or pass another --encoding"
        ) from error


def whole_breaks(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the same bytes, moving block boundaries so that no CR LF pair is split."""
    held = b""
    for block in blocks:
        joined = held + block
        held = joined[-1:] if joined.endswith(b"\r") else b""
        yield joined[:-1] if held else joined
    yield held


def count_breaks(text: str) -> int:
    return text.count("\n") + text.count("\r") - text.count("\r\n")


def lines_in(blocks: Iterable[bytes], limit: int = ENTRY_BYTES_MAX) -> Iterator[Line]:
    """Split a text into numbered lines. Raises Unreadable if a line never ends."""
    number = 1
    begun = b""
    dropped = 0
    for block in whole_breaks(blocks):
        for piece in block.splitlines(keepends=True):
            line = begun + piece if begun else piece
            if line.endswith((b"\n", b"\r")):
                yield number, line[: limit + 1]
                number, begun, dropped = number + 1, b"", 0
                continue
            begun = line[: limit + 1]
            dropped += len(line) - len(begun)
            if dropped > ENDLESS_BYTES:
                raise Unreadable(f"no line break within {ENDLESS_BYTES:,} bytes", number)
    if begun:
        yield number, begun
