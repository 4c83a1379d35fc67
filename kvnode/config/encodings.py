"""Detects the encoding of a text file, for cluster files and for ``stele load``.

Rules
-----
1. A byte-order mark determines the encoding, even if the user specified a different one. No text in
   another encoding starts with those bytes. The mark is not part of the text.
2. UTF-16 without a mark is detected if the text starts with two Latin-1 characters, because one
   byte of each is NUL (RFC 4627, section 3). All JSON starts with such characters, and so does a
   CSV file whose first column is ``content``.
3. A legacy code page is never guessed, because almost any bytes are valid in each of them.
"""

import codecs
from typing import Final

UTF_8: Final = "utf-8"
#: UTF-32 must come first, because its byte-order mark starts with that of UTF-16.
_BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF8: UTF_8,
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
#: The magic numbers of binary formats, each with a description and advice.
_ADVICE_BY_MAGIC_NUMBER: Final = {
    b"PK\x03\x04": "a ZIP archive or a spreadsheet; save the sheet as CSV, or unpack the archive",
    b"\xd0\xcf\x11\xe0": "a Microsoft Office document or spreadsheet; save it as CSV",
    b"BZh": "compressed with bzip2; decompress it first: bunzip2 -c FILE | stele load -",
    b"\xfd7zXZ\0": "compressed with xz; decompress it first: xz -dc FILE | stele load -",
    b"\x1f\x8b": "compressed with gzip (perhaps twice); decompress it first",
    b"\x28\xb5\x2f\xfd": "compressed with zstd (perhaps twice); decompress it first",
    b"%PDF-": "a PDF document; save its text as a text file",
}


class UnreadableFileError(Exception):
    """An input file cannot be read, either at all or from a certain line on.

    Args:
        reason: The problem and the fix, without the file name.
        line: The line at which reading stopped, or 0 if the whole file is rejected.
    """

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(reason)
        self.line = line


def detect_encoding(head: bytes, requested: str | None = None) -> tuple[str, int]:
    """Return a file's encoding and the length of its byte-order mark.

    Raises UnreadableFileError if the file is not text, or its encoding cannot be determined.

    Args:
        head: The start of the file; at least a few hundred bytes.
        requested: The encoding that the user specified. It applies only without a byte-order mark.
    """
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if head.startswith(mark):
            return encoding, len(mark)
    for signature, file_type_and_fix in _ADVICE_BY_MAGIC_NUMBER.items():
        if head.startswith(signature):
            raise UnreadableFileError(f"the file is {file_type_and_fix}")
    # The names utf-16 and utf-32 leave the byte order open.
    if requested is not None and requested not in ("utf-16", "utf-32"):
        return requested, 0
    if b"\0" not in head:
        if requested is None:
            return UTF_8, 0
        raise UnreadableFileError(
            f"the file has no byte-order mark, so its byte order is unknown; "
            f"pass --encoding {requested}-le or {requested}-be"
        )
    for encoding, nuls in (("utf-16-le", [1, 3]), ("utf-16-be", [0, 2])):
        first = [at for at, byte in enumerate(head[:4]) if byte == 0]
        if len(head) >= 4 and first == nuls and _is_text(head, encoding):
            return encoding, 0
    raise UnreadableFileError(
        "the file contains NUL bytes; if it is text, specify its encoding, such as --encoding "
        "utf-16-le"
    )


def _is_text(head: bytes, encoding: str) -> bool:
    """Return whether ``head`` decodes without errors or NULs. It may end in mid-character."""
    try:
        return "\0" not in codecs.getincrementaldecoder(encoding)().decode(head)
    except UnicodeError:
        return False
