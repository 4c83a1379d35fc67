"""``stele audit``: searches a node's files for a text that should have been erased."""

import codecs
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from cluster.audit import search
from cluster.commands.options import Invocation, path
from cluster.commands.privileges import Privilege, needs
from cluster.errors import UsageError
from cluster.secure.key_sources import find_node_keys
from kvnode.config.encodings import UnreadableFileError, decode_text
from kvnode.runtime.paths import is_dir
from kvnode.views.formatting import format_count, format_list

_STDIN: Final = Path("-")
_INPUT_BYTES_MAX: Final = 16 * 1024 * 1024
_LIMITS: Final = (
    "An audit cannot see deleted files, snapshots, or copies in other places. It never finds a "
    "secret's content, which only its ticket decrypts, nor a text that was stored in another form, "
    "such as Base64 or JSON with escapes."
)
_PADDED: Final = "Warning: the text starts or ends with white space, which had to match too."
_NOTHING_OPENED: Final = "no sealed value opens, so the key files may belong to another database"


_DirectoryArgument = Annotated[
    Path,
    typer.Argument(
        metavar="DIRECTORY",
        help="A node's data directory, a copy of it, or a directory that contains several.",
    ),
]
_FileArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="[FILE]",
        parser=path,
        help="File with the text to search for (default: standard input). A final line break "
        "is ignored.",
    ),
]
_LinesOption = Annotated[
    bool, typer.Option("--lines", help="Search for each line of the file separately.")
]
_KeysOption = Annotated[
    list[Path] | None,
    typer.Option(
        "--keys",
        metavar="PATH",
        help="A node file, a cluster's directory, or a list of node keys. May be repeated.",
    ),
]


@needs(Privilege.ROOT)
def audit(
    call: Invocation,
    directory: _DirectoryArgument,
    file: _FileArgument = None,
    lines: _LinesOption = False,
    keys: _KeysOption = None,
) -> None:
    """Search a node's files for a text, to verify an erasure.

    Rows are encrypted, so grep finds nothing even before an erasure. This command also decrypts
    every live or dropped value whose sealing key is still in the directory. It changes nothing, and
    the node may be running. Run it before the erasure too, to see that it finds the text.

    It needs the node keys, and fails without them. It takes them from this host's node file, from
    the cluster's directory, and from the lists that these name. Pass any others with --keys.

    The text must match byte for byte. A text of fewer than six bytes may match by chance. The exit
    code is 0 only if the text was not found and every file was checked.
    """
    if not is_dir(directory):
        raise UsageError(f"{directory} is not a directory. Pass a node's data directory.")
    texts = _read_texts(file or _STDIN, by_line=lines)
    sources = find_node_keys(directory, keys or (), [call.var.root])
    result = search.audit(
        directory,
        lambda piece: [number for number, text in texts if text in piece],
        max(len(text) for _, text in texts),
        sources.keys,
    )
    is_padded = any(text != text.strip() for _, text in texts)
    _print_audit(call, directory, result, sources.problems, lines=lines, is_padded=is_padded)


def _print_audit(
    call: Invocation,
    directory: Path,
    result: search.AuditResult[int],
    key_problems: list[str],
    *,
    lines: bool,
    is_padded: bool,
) -> None:
    files = result.files.values()
    found = sorted(
        (number, _printable(name), is_sealed)
        for name, searched in result.files.items()
        for is_sealed, numbers in ((False, searched.plaintext), (True, searched.sealed))
        for number in numbers
    )
    gaps = [(_printable(name), reason) for name, reason in sorted(result.not_checked.items())]
    opened_count = sum(searched.opened_count for searched in files)
    keyless_count = sum(searched.keyless_count for searched in files)
    # A node always has live sealed rows, such as its count of records.
    if keyless_count and not opened_count and not gaps:
        gaps.append((_printable(directory), _NOTHING_OPENED))
    value = {
        "found": [{"text": text, "file": name, "sealed": sealed} for text, name, sealed in found],
        "complete": not gaps,
        "not_checked": [{"path": name, "reason": reason} for name, reason in gaps],
        "missing_node_keys": (missing := sorted(result.missing_node_keys)),
        "files": len(files),
        "bytes": sum(searched.size_bytes for searched in files),
        "opened_values": opened_count,
        "values_without_key": keyless_count,
    }
    report = [
        f"Searched {format_count(len(files), 'file')}. Sealed values: {opened_count:,} opened, "
        f"{keyless_count:,} without a sealing key.",
        *(
            f"Found {f'line {number}' if lines else 'the text'} in {name}, "
            f"{'in a value whose sealing key still exists' if is_sealed else 'in plaintext'}."
            for number, name, is_sealed in found
        ),
        *(f"Not checked: {name}: {reason}." for name, reason in gaps),
    ]
    if missing:
        report += [
            *key_problems,
            f"The audit failed, because it lacks the node key {format_list(missing)}. Pass the "
            "node file or the node's list of keys with --keys.",
        ]
    elif not found:
        report += ["Not found, but the search was incomplete." if gaps else "Not found.", _LIMITS]
        report += [_PADDED] * is_padded
    call.print_final_result(value, *report, exit_code=bool(found or gaps))


def _read_texts(file: Path, *, by_line: bool) -> list[tuple[int, bytes]]:
    """Return the texts to search for, each with its line number."""
    try:
        if file != _STDIN:
            with file.open("rb") as opened:
                content = opened.read(_INPUT_BYTES_MAX + 1)
        elif sys.stdin is None or sys.stdin.isatty():
            raise UsageError("no text was given. Pipe it to this command, or pass a file.")
        else:
            content = sys.stdin.buffer.read(_INPUT_BYTES_MAX + 1)
    except OSError as error:
        # The argument may be the secret itself, so the message does not repeat it.
        raise UsageError(
            f"cannot read the file with the text: {error.strerror}. Pass a file, or pipe the text "
            "to this command."
        ) from error
    if len(content) > _INPUT_BYTES_MAX:
        raise UsageError("the input is larger than 16 MiB. Search for a part of it.")
    # An editor may have added a byte-order mark, with which nothing would match.
    content = content.removeprefix(codecs.BOM_UTF8)
    forms = [content]
    # PowerShell saves text as UTF-16. Content that does not decode is binary.
    with suppress(UnreadableFileError, UnicodeError):
        forms = [*dict.fromkeys([decode_text(content).encode(), content])]
    if by_line:
        parts = [*enumerate(forms[0].splitlines(), 1)]
    else:
        parts = [(1, form.removesuffix(b"\n").removesuffix(b"\r")) for form in forms]
    if texts := [(number, text) for number, text in parts if text]:
        return texts
    raise UsageError("the text to search for is empty. Pipe it to this command, or pass a file.")


def _printable(name: Path) -> str:
    return bytes(name).decode(errors="backslashreplace")
