"""``stele put``: creates one document from a file or from standard input."""

import shlex
import sys
from contextlib import closing, suppress
from io import BytesIO
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer

import docservice.client as stele
from cluster.admin.cluster import Cluster
from cluster.commands.access import DocumentInvocation, explain_client_errors
from cluster.commands.documents import describe_acks, parse_acks
from cluster.commands.options import EncodingOption, path
from cluster.commands.privileges import Privilege, needs
from cluster.commands.selection import decode_as_utf_8, decode_key_as_utf_8
from cluster.errors import CommandError, UsageError
from cluster.loading.documents import SIZE_LIMIT_SETTING, Document, RejectedInput
from cluster.loading.files import (
    STDIN_PATH_ARGUMENT,
    InputPathError,
    find_input_files,
    parse_input_files,
)
from cluster.loading.formats import InputFormat, InputOptions
from cluster.terminal import print_stderr
from docservice.client.errors import InvalidHeader
from docservice.client.wire import creating, putting
from kvnode.errors import ConfigError
from kvnode.model.record import DEFAULT_CONTENT_BYTES_MAX, size_limit_remedy
from kvnode.views import routes

#: How much of the input is read to check whether it is blank.
_BLANK_INPUT_CHECK_BYTES: Final = 64 * 1024
#: A file name in an error message is truncated to this length.
_SHOWN_FILE_NAME_CHARS_MAX: Final = 60


MediaTypeOption = Annotated[
    str | None, typer.Option(metavar="TYPE", help="Media type to store, such as image/png.")
]


def attributes_for_media_type(media_type: str | None) -> dict[str, Any] | None:
    """Return the document attributes for ``--media-type``, or None if it was not given."""
    return None if media_type is None else {"media_type": media_type}


def content_limit_bytes(cluster: Cluster) -> int:
    """Return the cluster's size limit for documents, or the default if there is no cluster.

    The limit is fetched from a node, because the settings in an operator file may be out of date.
    """
    limit = DEFAULT_CONTENT_BYTES_MAX
    # A dry run needs no cluster, and other commands report the failure with their next request.
    with suppress(CommandError, ConfigError):
        limit = cluster.file.documents.content_bytes_max
        limit = cluster.send_to_any(routes.BACKUP_INFO()).content_bytes_max
    return limit


_FileArgument = Annotated[
    Path | None,
    typer.Argument(metavar="[FILE]", help="File to store (default: standard input).", parser=path),
]
_BinaryOption = Annotated[
    bool,
    typer.Option("--binary", help="Store the bytes unchanged, without reading them as text."),
]
_EmptyOption = Annotated[bool, typer.Option("--empty", help="Allow an empty or blank document.")]
_TtlOption = Annotated[
    int | None, typer.Option(metavar="SECONDS", help="TTL: seconds until the document expires.")
]
_KeyOption = Annotated[
    str | None,
    typer.Option(
        help="The document's key. Repeating the command with the same key does not create a "
        "duplicate.",
        callback=decode_key_as_utf_8,
    ),
]
_SubjectOption = Annotated[
    list[str] | None,
    typer.Option(
        "--subject",
        metavar="SUBJECT",
        help="A person whose data the document holds, such as user:42, for `stele erase "
        "--subject`. May be repeated.",
    ),
]
_HomeOption = Annotated[
    str | None,
    typer.Option(
        metavar="REGION",
        help="Region whose majority alone decides a take of the document. Without a home, a "
        "take needs every region.",
    ),
]
_ReuseOption = Annotated[
    bool,
    typer.Option(
        "--reuse",
        help="Set --key even if it had a document that has expired, or that was deleted or "
        "taken (with documents.reuse_deleted_keys). A live document is never replaced.",
    ),
]
_CreateOnlyOption = Annotated[
    bool,
    typer.Option(
        "--create-only",
        help="Like --reuse, but fail if the key has a live document, even one with the same "
        "content. At most one of several racing commands succeeds.",
    ),
]


@needs(Privilege.ROOT)
def put(
    call: DocumentInvocation,
    file: _FileArgument = None,
    encoding: EncodingOption = None,
    binary: _BinaryOption = False,
    media_type: MediaTypeOption = None,
    empty: _EmptyOption = False,
    ttl: _TtlOption = None,
    key: _KeyOption = None,
    subjects: _SubjectOption = None,
    home: _HomeOption = None,
    reuse: _ReuseOption = False,
    create_only: _CreateOnlyOption = False,
) -> None:
    """Create a document, and print its id.

    After some errors, such as a timeout, the document may or may not have been created. The error
    message then gives a value for --key, with which you can retry without creating a duplicate.
    """
    is_put = reuse or create_only
    if is_put and not key:
        raise UsageError(f"{'--reuse' if reuse else '--create-only'} needs a key. Add --key KEY.")
    if key == "":
        raise UsageError("--key is empty. Pass a key, or omit --key to get a random one.")
    if binary and encoding:
        raise UsageError(
            "--encoding cannot be combined with --binary, which stores the bytes unchanged. Omit "
            "--encoding."
        )
    input_options = InputOptions(InputFormat.BINARY if binary else InputFormat.TEXT, encoding)
    content = _read_content(file, input_options, call.cluster, empty=empty)
    document = stele.NewDocument(
        content,
        ttl,
        key,
        media_type,
        subjects=[decode_as_utf_8(subject, "--subject") for subject in subjects or ()],
        home=None if home is None else decode_as_utf_8(home, "--home"),
    )
    with explain_client_errors():
        operation = putting(document, create_only) if is_put else creating(document, InvalidHeader)
    # Without --key, the client has generated one.
    key = key or operation["idempotency_key"]
    quoted_key = _shell_quote_key(key)
    with explain_client_errors(
        f"`stele get --key {quoted_key}` shows the key's document"
        if is_put
        else f"retrying with --key {quoted_key} cannot create a duplicate"
    ):
        [(node, response)] = call.send_operations([operation])
    created: dict[str, Any] = msgspec.json.decode(response.body)
    replayed = response.headers.get("idempotency-replayed") == "true"
    is_unchanged = is_put and replayed
    acks = None if is_unchanged else parse_acks(response)
    call.write(created | {"key": key, "acks": acks, "replayed": replayed}, created["id"])
    if not call.is_json:
        print_stderr(
            "the key already has this content, and keeps its TTL and attributes"
            if is_unchanged
            else f"created by {node}: {describe_acks(response)}"
        )


def _shell_quote_key(key: str) -> str:
    """Quote a key for a shell, escaping any control characters."""
    if key.isprintable():
        return shlex.quote(key)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in key.encode()) + "'"


def _read_content(
    file: Path | None, input_options: InputOptions, cluster: Cluster, *, empty: bool
) -> str | bytes:
    """Return the content of a file or of standard input, read as ``stele load`` reads it."""
    try:
        if file is not None and file.is_dir():
            raise UsageError(f"{file} is a directory. Use `stele load` to store the files in it.")
        # When the shell has closed standard input (<&-), Python has none.
        stdin = getattr(sys.stdin, "buffer", None) or BytesIO()
        [source] = find_input_files([file or Path(STDIN_PATH_ARGUMENT)], stdin)
    except (InputPathError, OSError) as error:
        raise UsageError(
            f"file {str(file)[:_SHOWN_FILE_NAME_CHARS_MAX]} does not exist. If you meant the "
            "argument as the document's content, pipe it into `stele put` instead."
        ) from error
    with closing(source):
        [item] = parse_input_files([source], input_options)
        if not isinstance(item, Document):
            # Query the cluster's size limit only if the default limit may have been the problem.
            larger = msgspec.structs.replace(
                input_options, content_bytes_max=content_limit_bytes(cluster)
            )
            [item] = parse_input_files([source], larger)
        if isinstance(item, Document):
            return item.content
        with suppress(OSError), source.open() as stream:
            if not (text := stream.read(_BLANK_INPUT_CHECK_BYTES)).strip():
                if empty:
                    return text.decode()
                raise UsageError(f"{source.name} is empty. Pass --empty to store it anyway.")
    assert isinstance(item, RejectedInput), item
    advice = ""
    if SIZE_LIMIT_SETTING in item.reason:
        size = file.stat().st_size if file is not None and file.is_file() else 0
        limit = larger.content_bytes_max
        advice = size_limit_remedy(size if size > limit else None, limit)
    elif input_options.file_format is not InputFormat.BINARY:
        advice = "; to store the bytes unchanged, add --binary"
    raise UsageError(f"{source.name}: {item.reason}{advice}.")
