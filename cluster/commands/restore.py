"""The commands ``restore``, from a backup into a cluster, and ``export``, into files."""

import asyncio
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from cluster.backup.exporting import Form, living, read_back, writing_to
from cluster.backup.locations import is_url
from cluster.backup.manifest import Manifest
from cluster.backup.nodes import Nodes, ask_about
from cluster.backup.reading import Backup, open_backup, unpack
from cluster.backup.restoring import Item, RestoreError, Sending, items
from cluster.backup.storage import INDEX_ENDING, Directory
from cluster.commands.backup import TEMPORARY, now_ms, run, tell_doubts, until, vouched, writing
from cluster.commands.options import Invocation, bars, console, note, path
from cluster.encodings import Unreadable
from cluster.errors import EXIT_DEGRADED, CommandError, UsageError, interruptible
from cluster.loading.files import Source
from cluster.local import admin
from cluster.local.admin import Declined, Unreachable, first_answer
from kvnode.topology.settings import ClusterSettings
from kvnode.views.backup import ENTRIES_MAX, About, Entry, Restored

#: Standard input or output.
_STREAM: Final = Path("-")
#: The fraction of the time for which ``--gently`` keeps a node busy.
_GENTLE_SHARE: Final = 0.25
#: The labels for the counts in ``Restored``.
_WORDS: Final = {
    "restored": "documents restored",
    "known": "documents were already present",
    "deletions": "deletions",
    "still_deleted": "documents not restored, because they were deleted in this cluster",
    "ended": "documents or deletions have expired since the backup",
    "held_back": "documents held back: this cluster may have deleted them after the backup",
}


def _in_ms(text: str) -> int:
    at = datetime.fromisoformat(text)
    return round((at if at.tzinfo else at.replace(tzinfo=UTC)).timestamp() * 1000)


def location(typed: str) -> str:
    """Parse the location of a backup. Help pages show this function's name as the type."""
    return typed if is_url(typed) else str(path(typed))


TimeOption = Annotated[
    int | None,
    typer.Option(
        metavar="TIME", help="Creation time in UTC: 2026-12-31 or 2026-12-31T23:59.", parser=_in_ms
    ),
]


def restore(
    call: Invocation,
    source: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE",
            help="A directory, s3://BUCKET/PREFIX, a tar file, or - for standard input.",
            parser=location,
        ),
    ],
    gently: Annotated[
        bool, typer.Option("--gently", help="Throttle the restore, to keep client latency low.")
    ] = False,
    new_identity: Annotated[
        bool,
        typer.Option(
            "--new-identity",
            help="Restore even if the cluster's secret differs, which hides tenants' documents.",
        ),
    ] = False,
    patience_s: Annotated[
        float, typer.Option("--patience", help="Seconds without progress before giving up.")
    ] = 60.0,
) -> None:
    """Restore a backup into a cluster of any size.

    Safe to repeat. Documents keep their ids and remaining TTL. Documents that were deleted in the
    cluster stay deleted.
    """
    settings = call.settings
    about = first_answer(settings.node, ask_about)
    began_s = time.monotonic()
    with opened(source) as backup:
        manifest = backup.manifest
        _check_identity(about, manifest, secure=settings.secure, accepted=new_identity)
        _check_format(about, manifest.version)
        refuse_damaged(backup)
        # Restore revocations first, so that a revoked token cannot read the restored documents.
        has_access = _bring_access(settings, manifest.access)
        phases, count = items(backup), manifest.documents + manifest.deletions
        share = _GENTLE_SHARE if gently else 1.0
        total = bring(call, phases, count, patience_s=patience_s, share=share)
    _tell(call, total, began_s, until(manifest), **vouched(manifest))
    if tell_doubts(manifest.newest, call.screen) or not has_access:
        raise typer.Exit(EXIT_DEGRADED)


def load_with_ids(call: Invocation, sources: Sequence[Source], *, patience_s: float) -> int:
    """Validate and then load the output of ``stele export --with-ids``. Returns the exit code."""
    began_s = time.monotonic()
    try:
        versions = Counter(line.record_version for line in read_back(sources))
    except Unreadable as error:
        raise UsageError(f"{error}.") from error
    _check_format(first_answer(call.settings.node, ask_about), max(versions, default=1))
    found = (Item(line, 0) for line in read_back(sources))
    total = bring(call, [found], versions.total(), patience_s=patience_s)
    _tell(call, total, began_s)
    return EXIT_DEGRADED if total.held_back else 0


@contextmanager
def opened(given: str | Path) -> Iterator[Backup]:
    """Open the backup in a directory, in S3, in a tar file, or on standard input."""
    source = Path(given)
    if is_url(str(given)) or (source != _STREAM and not source.is_file()):
        yield open_backup(given)
        return
    piped: Any = getattr(sys.stdin, "buffer", None)
    if source == _STREAM and (piped is None or sys.stdin.isatty()):
        raise UsageError("there is no input. Pipe a backup into the command, or pass its path.")
    with tempfile.TemporaryDirectory(prefix="stele-restore-") as directory:
        packed = nullcontext(piped) if source == _STREAM else source.open("rb")
        with packed as stream, writing(Path(directory), TEMPORARY):
            backup = unpack(stream, Path(directory))
        yield backup


def refuse_damaged(backup: Backup) -> None:
    """Verify all data files first, so that nothing is restored from a corrupt backup."""
    for file, fault in backup.faults():
        if fault and not file.name.endswith(INDEX_ENDING):
            raise UsageError(
                f"{backup.storage}/{file.name} {fault}, so nothing was restored. Use another copy "
                "of the backup, or remove this part from manifest.json to restore the rest."
            )


def _check_format(about: About, record_version: int) -> None:
    """Raise CommandError if the cluster can't store these records.

    Nodes check this too, but those of older releases would drop the fields that they don't know.
    """
    if record_version > about.record_version:
        raise CommandError(
            "the input has erased, binary or large documents, or documents with attributes, and "
            "this cluster's format is too old for them; nothing was restored. Upgrade every node, "
            "run `stele upgrade finalize`, and try again."
        )


def _check_identity(about: About, manifest: Manifest, *, secure: bool, accepted: bool) -> None:
    """Warn or fail if the cluster's id or secret differs from those of the backup."""
    if about.secret_id != manifest.secret_id:
        lost = (
            "the cluster's secret differs from the backup's, so clients cannot find tenants' "
            "documents"
        )
        if secure and not accepted:
            raise UsageError(
                f"{lost}. Create a cluster with the same secret (`stele cluster new --like OLD`), "
                "or pass --new-identity to restore anyway."
            )
        note(f"{lost}, if the backup has any.")
    if about.cluster_id != manifest.cluster_id:
        note(
            "the cluster's id differs from the backup's, so it will not recognise the "
            "idempotency keys of restored documents."
        )


def _bring_access(settings: ClusterSettings, access: Sequence[Entry] | None) -> bool:
    """Restore token revocations and tenant quotas. Returns whether all were stored."""
    if access is None:
        if settings.secure:
            note(
                "this backup is from an older release, and has no token revocations or tenant "
                "quotas. Set them again with `stele token revoke` and `stele tenant limit`."
            )
        return True
    for start in range(0, len(access), ENTRIES_MAX):
        entries = access[start : start + ENTRIES_MAX]
        try:
            first_answer(settings.node, admin.bring_access(entries))
        except (Declined, Unreachable) as error:
            note(
                "stele: cannot restore token revocations and tenant quotas "
                f"({str(error).rstrip('.')}). If the nodes run an older release than this "
                "command, upgrade them and restore again."
            )
            return False
    return True


def bring(
    call: Invocation,
    phases: Iterable[Iterable[Item]],
    count: int,
    *,
    patience_s: float,
    share: float = 1.0,
) -> Restored:
    """Send ``count`` documents to a cluster with their original ids, one phase at a time."""
    owners = first_answer(call.settings.node, admin.ring).owners
    told = "restored documents are kept; run the same command to continue"
    with interruptible(told), Nodes(call.settings) as nodes, bars(call.screen) as begin:
        advance = begin("restoring", count)
        sending = Sending(owners, nodes.restore, advance, patience_s=patience_s, share=share)
        try:
            asyncio.run(sending.run(*phases))
        except RestoreError as error:
            raise CommandError(
                f"{error}; restored documents are kept, and the command can be repeated."
            ) from error
    return sending.total


def _tell(call: Invocation, total: Restored, began_s: float, *more: str, **vouched: object) -> None:
    """Print the counts, followed by ``more`` as text or with ``vouched`` as JSON fields."""
    seconds = time.monotonic() - began_s
    counts = {name: getattr(total, name) for name in _WORDS}
    said = [f"{count:>11,}  {_WORDS[name]}" for name, count in counts.items() if count]
    value = {**counts, **vouched, "seconds": round(seconds, 3)}
    call.finish(value, *said, f"in {seconds:.1f} s", *more)


def export(
    call: Invocation,
    target: Annotated[
        Path,
        typer.Argument(
            metavar="TARGET", help="A new file or directory, or - for standard output.", parser=path
        ),
    ],
    source: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="BACKUP",
            help="Read this backup instead of the cluster.",
            parser=location,
        ),
    ] = None,
    form: Annotated[
        Form | None,
        typer.Option("--format", help="Output format (default: from TARGET's extension)."),
    ] = None,
    with_ids: Annotated[
        bool,
        typer.Option("--with-ids", help="Include ids and times, for `stele load --with-ids`."),
    ] = False,
    excel: Annotated[
        bool,
        typer.Option(
            "--excel", help="Start CSV with a byte-order mark, so that Excel reads UTF-8."
        ),
    ] = False,
    since: TimeOption = None,
    until: TimeOption = None,
) -> None:
    """Export all live documents to files.

    The formats are JSON lines, CSV, and one text file per document. --since and --until select
    documents by their creation time.
    """
    chosen = form or _form_of(target)
    if with_ids and chosen is not Form.JSONL:
        raise UsageError(
            "--with-ids needs --format jsonl, because the other formats cannot hold ids."
        )
    if excel and chosen is not Form.CSV:
        raise UsageError(f"--excel applies only to CSV, not to {chosen}. Add --format csv.")
    if target != _STREAM and target.exists():
        raise UsageError(f"{target} already exists. Choose a new name.")
    if target == _STREAM and chosen is Form.TEXT:
        raise UsageError(
            "--format text writes one file per document. Pass a new directory instead of -."
        )
    at_ms = now_ms()
    # Standard output may carry the documents, so messages go to standard error.
    call.screen = console(beside=True)
    with (
        _backup(call, source) as backup,
        writing_to(target, chosen, at_ms, with_ids=with_ids, marked=excel) as write,
    ):
        found = Counter(map(write, living(backup.newest(), at_ms, since or 0, until)))
        written, left_out = found[True], found[False]
        incomplete = tell_doubts(backup.manifest.newest, call.screen)
    if call.is_json and target != _STREAM:
        call.finish({"target": str(target), "written": written, "left_out": left_out})
    else:
        note(f"{written:,} documents written")
    if left_out:
        note(
            f"stele: {left_out:,} documents were left out, because they are blank or binary, or "
            f"have characters or attributes that {chosen} cannot hold. Use --format jsonl to "
            "export all."
        )
    if left_out or incomplete:
        raise typer.Exit(EXIT_DEGRADED)


def _form_of(target: Path) -> Form:
    if target == _STREAM:
        return Form.JSONL
    try:
        return Form(target.suffix.removeprefix("."))
    except ValueError:
        raise UsageError(
            f"cannot tell the format from the name {target}. End it with .jsonl or .csv, or add "
            "--format."
        ) from None


@contextmanager
def _backup(call: Invocation, source: str | None) -> Iterator[Backup]:
    """Open the backup at ``source``, or take a temporary backup of the cluster if it is None."""
    if source is not None:
        with opened(source) as backup:
            yield backup
        return
    with tempfile.TemporaryDirectory(prefix="stele-export-") as directory:
        with writing(Path(directory), TEMPORARY):
            taken = run(call.settings, Directory(Path(directory)), call.screen)
        if taken.layer.doubtful:
            raise UsageError(
                "some documents have fewer than a majority of their replicas available. Try "
                "again once `stele status` shows all nodes as ready, or export a backup with "
                "--from."
            )
        yield open_backup(Path(directory))
