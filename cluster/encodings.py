"""Recognises the encoding of a file, gives its text in UTF-8, and splits that into lines.

Rules
-----
1. A byte-order mark decides, even if the user has named another encoding: no text in another
   encoding begins with those bytes. The mark is no part of the text.
2. UTF-16 without a mark is recognised when the text begins with two characters of Latin-1, because
   one byte of each is NUL. All JSON begins so, and every table with a column ``content`` (RFC 4627,
   section 3).
3. A legacy code page is never guessed, because almost any bytes are a valid text in each of them.
4. A line ends with LF, CR LF or CR, as Unix, Windows and old spreadsheets write it. It keeps its
   ending, so that joined lines are the text again.
5. A line that is too long for any document is cut off just beyond ``ENTRY_BYTES_MAX``, and reading
   goes on with the next one. A line without an end within ``ENDLESS_BYTES`` ends the reading.
"""

import codecs
import json
from collections.abc import Iterable, Iterator
from typing import Final

from cluster.errors import UsageError

UTF_8: Final = "utf-8"
#: The limit of a line, row or object, unless documents are larger (``entry_bytes_max``).
ENTRY_BYTES_MAX: Final = 64 * 1024
ENDLESS_BYTES: Final = 16 * 1024 * 1024
#: The number of the line, from 1, and its bytes.
Line = tuple[int, bytes]
_SHOWN_MAX: Final = 40
#: UTF-32 comes first, because its mark begins with that of UTF-16.
_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF8: UTF_8,
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
#: Codecs of Python that are no encodings of files, or that would replace escapes in the text.
_NO_ENCODINGS: Final = ("idna", "punycode", "raw-unicode-escape", "unicode-escape", "undefined")
#: Files that begin with these bytes are no text: what they are, and what to do with them.
_SIGNATURES: Final = {
    b"PK\x03\x04": "a ZIP archive or a spreadsheet; save the sheet as CSV, or unpack the archive",
    b"\xd0\xcf\x11\xe0": "a spreadsheet or document of Microsoft Office; save it as CSV",
    b"BZh": "compressed by bzip2; unpack it first, as in: bunzip2 -c FILE | stele load -",
    b"\xfd7zXZ\0": "compressed by xz; unpack it first, as in: xz -dc FILE | stele load -",
    b"\x1f\x8b": "compressed by gzip (perhaps twice); unpack it first",
    b"\x28\xb5\x2f\xfd": "compressed by zstd (perhaps twice); unpack it first",
    b"%PDF-": "a PDF document; save its text as a text file",
}


class Unreadable(Exception):
    """The rest of a file can't be read. The message says why, and what to do.

    Args:
        reason: The message, without the name of the file.
        line: Where reading ended; 0: the whole file is refused.
    """

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(reason)
        self.line = line


def entry_bytes_max(content_bytes_max: int) -> int:
    """Return a length that holds any document in any format: a JSON escape takes six bytes."""
    return max(ENTRY_BYTES_MAX, 6 * content_bytes_max + 32 * 1024)


def shown(value: object) -> str:
    """A value of the input for a message: it is shortened, and has no control characters."""
    text = json.dumps(value, default=str, ensure_ascii=False)
    text = "".join(one if one.isprintable() else "?" for one in text)
    return text if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}..."


def known_encoding(name: str | None) -> str | None:
    """Python's name of the encoding that the user has named, if any. Raises UsageError."""
    if name is None:
        return None
    try:
        found = codecs.lookup(name).name.replace("_", "-")
        # This raises LookupError for codecs that give no text, such as hex.
        bytes(4).decode(found, errors="replace")
    except (LookupError, ValueError, UnicodeError):
        found = "undefined"
    if found in _NO_ENCODINGS:
        raise UsageError(
            f"--encoding: {shown(name)} is no known encoding; known are utf-8, cp1252 and others"
        )
    return found


def recognise(head: bytes, asked: str | None = None) -> tuple[str, int]:
    """The encoding of a file, and the length of its byte-order mark. Raises Unreadable.

    Args:
        head: Its beginning, some hundred bytes at least.
        asked: The encoding that the user has named, for a file without a mark.
    """
    for mark, encoding in _MARKS.items():
        if head.startswith(mark):
            return encoding, len(mark)
    for signature, what in _SIGNATURES.items():
        if head.startswith(signature):
            raise Unreadable(f"it is {what}")
    # The names utf-16 and utf-32 do not say in which order the bytes are.
    if asked is not None and asked not in ("utf-16", "utf-32"):
        return asked, 0
    if b"\0" not in head:
        if asked is None:
            return UTF_8, 0
        raise Unreadable(f"without a byte-order mark, type --encoding {asked}-le or {asked}-be")
    for encoding, nuls in (("utf-16-le", [1, 3]), ("utf-16-be", [0, 2])):
        first = [at for at, byte in enumerate(head[:4]) if byte == 0]
        if len(head) >= 4 and first == nuls and _is_text(head, encoding):
            return encoding, 0
    raise Unreadable(
        "it holds NUL bytes, so it is no text, or one in an encoding to be named, as in "
        "--encoding utf-16-le"
    )


def _is_text(head: bytes, encoding: str) -> bool:
    """Whether ``head`` is valid in an encoding and has no NUL. Its last character may be cut."""
    try:
        return "\0" not in codecs.getincrementaldecoder(encoding)().decode(head)
    except UnicodeError:
        return False


def in_utf_8(blocks: Iterable[bytes], encoding: str) -> Iterator[bytes]:
    """Convert a text to UTF-8, and pass on unchecked what should be that. Raises Unreadable."""
    if encoding == UTF_8:
        yield from blocks
        return
    try:
        for text in codecs.iterdecode(blocks, encoding):
            yield text.encode()
    except UnicodeError as error:
        raise Unreadable(
            f"from here on it is not valid {encoding}; see whether it was cut short, or name "
            "another --encoding"
        ) from error


def whole_breaks(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """The same bytes in blocks of which none ends between CR and LF."""
    held = b""
    for block in blocks:
        joined = held + block
        held = joined[-1:] if joined.endswith(b"\r") else b""
        yield joined[:-1] if held else joined
    yield held


def count_breaks(text: str) -> int:
    return text.count("\n") + text.count("\r") - text.count("\r\n")


def lines_in(blocks: Iterable[bytes], limit: int = ENTRY_BYTES_MAX) -> Iterator[Line]:
    """The lines of a text. Raises Unreadable by rule 2."""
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
                raise Unreadable(f"this line has no end within {ENDLESS_BYTES:,} bytes", number)
    if begun:
        yield number, begun
