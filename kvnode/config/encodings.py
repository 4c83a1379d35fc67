"""Decodes a text file, for cluster files, key files and ``stele load``.

Rules
-----
1. A byte-order mark determines the encoding, even if the user specified a different one. No text in
   another encoding starts with those bytes. The mark is not part of the text.
2. Without a mark, the text is UTF-8 unless the user specified its encoding. Nothing is guessed.
"""

import codecs
import io
from typing import BinaryIO, Final

#: These codecs drop the mark. UTF-32 comes first, because its mark starts with that of UTF-16.
_CODECS_BY_MARKS: Final = {
    (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE): "utf-32",
    (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE): "utf-16",
    (codecs.BOM_UTF8,): "utf-8-sig",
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


def open_text(
    stream: BinaryIO, head: bytes, encoding: str | None = None, errors: str = "strict"
) -> io.TextIOWrapper[BinaryIO]:
    """Open a file as text, with its line endings unchanged. Raises UnreadableFileError.

    Args:
        head: A copy of the first bytes of ``stream``.
        encoding: The encoding that the user specified. It applies only without a byte-order mark.
    """
    for signature, file_type_and_fix in _ADVICE_BY_MAGIC_NUMBER.items():
        if head.startswith(signature):
            raise UnreadableFileError(f"the file is {file_type_and_fix}")
    marked = next((name for marks, name in _CODECS_BY_MARKS.items() if head.startswith(marks)), "")
    if not marked and encoding in ("utf-16", "utf-32"):
        raise UnreadableFileError(
            f"the file has no byte-order mark, so its byte order is unknown; "
            f"pass --encoding {encoding}-le or {encoding}-be"
        )
    if not (marked or encoding) and b"\0" in head:
        raise UnreadableFileError(
            "the file contains NUL bytes; if it is UTF-16 without a byte-order mark, save it as "
            "UTF-8, or load it with --encoding utf-16-le"
        )
    return io.TextIOWrapper(stream, marked or encoding or "utf-8", errors, newline="")


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Return the text of a complete file. Raises UnreadableFileError or UnicodeError."""
    return open_text(io.BytesIO(content), content, errors=errors).read()
