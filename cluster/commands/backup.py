"""``stele backup``: takes and verifies backups.

If the result may be incomplete, this command, ``restore`` and ``export`` all report that and exit
with a non-zero code.
"""

import asyncio
import shlex
import sys
import tarfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import gettempdir
from typing import Annotated, Final

import typer
from rich.console import Console

from cluster.backup.comparing import compare
from cluster.backup.exporting import exists
from cluster.backup.locations import is_url, storage_at
from cluster.backup.manifest import Layer, Manifest
from cluster.backup.nodes import Nodes
from cluster.backup.reading import open_backup
from cluster.backup.storage import Storage, TarStream
from cluster.backup.taking import Taken, take
from cluster.commands.options import Invocation, bars, console, note
from cluster.errors import EXIT_DEGRADED, CommandError, UsageError, interruptible
from cluster.local import admin
from cluster.local.launch import say
from cluster.local.vardir import shown_path
from kvnode.topology.settings import ClusterSettings
from kvnode.views.backup import backup_entry
from kvnode.views.formatting import moment, size

#: The target that means standard output.
_STREAM: Final = "-"
_VERIFY: Final = "verify"
_GOES_ON: Final = "run the same command to continue"
#: The advice when temporary files cannot be written.
TEMPORARY: Final = "free some space there, or set TMPDIR to another directory"


def backup(
    call: Invocation,
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="[verify] TARGET",
            help="A directory, s3://BUCKET/PREFIX, or - to write a tar file to standard output.",
        ),
    ],
    deletions: Annotated[bool, typer.Option("--deletions", hidden=True)] = False,  # noqa: ARG001
    live: Annotated[
        bool, typer.Option("--live", help="With verify: also compare the backup with the cluster.")
    ] = False,
) -> None:
    """Back up a running cluster, or verify a backup.

    The first run to a target writes all documents. Later runs add the changes, and remove erased
    and expired content. After an interruption, run the same command to continue.
    """
    verifying = len(words) == 2 and words[0] == _VERIFY
    if not verifying and (len(words) != 1 or live):
        raise UsageError(
            "invalid arguments. Use `stele backup TARGET` or `stele backup verify TARGET [--live]`."
        )
    if verifying:
        _verify(call, storage_at(words[-1]), live=live)
        return
    began_s, settings = time.monotonic(), call.settings
    if words[-1] == _STREAM:
        # Standard output carries the backup, so messages go to standard error.
        call.is_json, call.screen = False, console(beside=True)
        target, taken = _stream(settings, call.screen)
    else:
        target = storage_at(words[-1])
        with writing(target, f"fix that, then {_GOES_ON}"):
            taken = run(settings, target, call.screen, told=_GOES_ON)
    layer = taken.layer
    if layer.is_sure:
        # Record the backup in the cluster, so that `stele doctor` can warn when it is old.
        bring = admin.bring_access([backup_entry(layer.complete_to_ms)])
        try:
            admin.first_answer(settings.node, bring)
        except (admin.Declined, admin.Unreachable) as error:
            note(f"stele: cannot record this backup for `stele doctor`: {error}")
    if taken.erased and (warning := target.retention_warning()):
        note(f"stele: {warning}.")
    _tell(call, taken, str(target) if words[-1] == _STREAM else words[-1], began_s)


def _stream(settings: ClusterSettings, screen: Console) -> tuple[Storage, Taken]:
    """Write a full backup to standard output, as a tar file."""
    if sys.stdout.isatty():
        raise UsageError("standard output is a terminal. Redirect it: `stele backup - > FILE`.")
    try:
        with (
            # ``sys.stdout`` would hide a broken pipe (``kvnode.streams``).
            open(sys.stdout.fileno(), "wb", closefd=False) as pipe,
            writing(Path(gettempdir()), TEMPORARY),
            tarfile.open(fileobj=pipe, mode="w|") as archive,
        ):
            stream = TarStream(archive)
            taken = run(settings, stream, screen)
            stream.finish()
            return stream, taken
    except BrokenPipeError as error:
        raise CommandError("the pipe was closed before the backup was complete.") from error


@contextmanager
def writing(where: Path | Storage, remedy: str) -> Iterator[None]:
    """Turn an OSError into a CommandError that names the file and the remedy."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        why = error.strerror or error
        raise CommandError(f"{error.filename or where}: {why}; {remedy}.") from error


def run(settings: ClusterSettings, storage: Storage, screen: Console, *, told: str = "") -> Taken:
    """Back up a cluster, with a progress bar. ``told`` is printed after an interruption."""
    with interruptible(told), Nodes(settings) as nodes, bars(screen) as begin:
        report = begin("reading", nodes.about.partitions)
        return asyncio.run(take(nodes, storage, now_ms, report=report))


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def _tell(call: Invocation, taken: Taken, target: str, began_s: float) -> None:
    """Print the result of a run and any gaps in it, and exit."""
    layer, manifest, seconds = taken.layer, taken.manifest, time.monotonic() - began_s
    value = {
        "target": target,
        "kind": layer.kind,
        "complete_to_ms": layer.complete_to_ms,
        "records": taken.lines,
        "bytes": taken.bytes,
        "seconds": round(seconds, 3),
        "documents": manifest.documents,
        "deletions": manifest.deletions,
        "unread": layer.unread,
        "doubtful_partitions": layer.doubtful,
        "lost": layer.lost,
        "erased": taken.erased,
    }
    rate = taken.lines / seconds
    said = [
        f"{taken.lines:,} changes, {size(taken.bytes)}, {seconds:.1f} s, {rate:,.0f}/s",
        f"{target} has {manifest.documents:,} documents",
    ]
    if not layer.doubtful:
        said.append(f"and all writes from before {moment(layer.complete_to_ms)} UTC")
    if taken.erased:
        said.append(f"removed {taken.erased:,} copies of erased, expired or purged content")
    call.finish(value, *said)
    incomplete = tell_doubts([layer], call.screen)
    if layer.lost:
        note(
            f"stele: {layer.lost:,} documents are missing from the cluster although they were not "
            "deleted. Its disks may have been restored from old copies. The backup keeps these "
            f"documents; restore them with `stele restore {_shown(target)}`."
        )
    if incomplete or layer.lost:
        raise typer.Exit(EXIT_DEGRADED)


def _shown(location: str) -> str:
    """Return a backup's location as it can be pasted into a command."""
    return shlex.quote(location) if is_url(location) else shown_path(Path(location))


def _verify(call: Invocation, storage: Storage, *, live: bool) -> None:
    """Check all files and, if ``live``, compare them with the cluster."""
    found = open_backup(storage)
    faults = {file.name: fault for file, fault in found.faults() if fault}
    compared, alive, deleted, at_ms = None, 0, 0, now_ms()
    if live and not faults:
        with Nodes(call.settings) as nodes, bars(call.screen) as begin:
            report = begin("comparing", nodes.about.partitions)
            compared = asyncio.run(compare(nodes, found, report))
    for line in found.newest() if not faults else ():
        deleted += line.deleted_at_ms is not None
        alive += exists(line, at_ms)
    value = {
        "target": str(storage),
        "sound": not faults,
        "faults": faults,
        "documents": alive,
        "deletions": deleted,
        **vouched(found.manifest),
    }
    said = [f"{name} {fault}" for name, fault in faults.items()]
    if not faults:
        said += [f"{len(found.manifest.files())} files are intact, with {alive:,} documents"]
        said += [until(found.manifest)]
    if compared is not None:
        value["live"] = compared
        said += [f"{compared.changed:,} documents were created or deleted since then"]
        said += [
            f"{name} predates the backup, but is missing or differs there"
            for name in compared.first
        ]
    call.finish(value, *said)
    incomplete, wrong = tell_doubts(found.manifest.newest, call.screen), ""
    if faults:
        wrong = "the backup is corrupt; take a new one in another location"
    elif compared and compared.missing:
        wrong = (
            f"the backup lacks {compared.missing:,} documents or deletions; run the backup again"
        )
    elif compared and compared.doubtful:
        silent = ", ".join(f"{node}: {why}" for node, why in sorted(compared.unread.items()))
        wrong = (
            f"{compared.doubtful} partitions were compared with too few nodes ({silent}); check "
            "`stele status`, and verify again"
        )
    elif compared and compared.lost:
        wrong = (
            f"the cluster lacks {compared.lost:,} documents that were not deleted; restore them "
            f"with `stele restore {_shown(str(storage))}`"
        )
    if wrong:
        note(f"stele: {wrong}.")
    if wrong or incomplete:
        raise typer.Exit(EXIT_DEGRADED)


def until(manifest: Manifest) -> str:
    """Return a sentence that states up to which time a backup is complete."""
    if not manifest.complete_to_ms:
        return "no run of this backup has reached enough nodes to be complete"
    return f"the backup is complete up to {moment(manifest.complete_to_ms)} UTC"


def vouched(manifest: Manifest) -> dict[str, object]:
    """Return the JSON fields that describe how complete a backup is."""
    return {
        "complete_to_ms": manifest.complete_to_ms,
        "unread": {node: why for one in manifest.newest for node, why in one.unread.items()},
        "doubtful_partitions": sorted({each for one in manifest.newest for each in one.doubtful}),
    }


def tell_doubts(layers: Sequence[Layer], screen: Console) -> bool:
    """Print the nodes that could not be read. Returns whether the backup may be incomplete."""
    for layer in layers:
        for node, why in layer.unread.items():
            say(screen, f"{node} was not read completely: {why}")
        if not layer.doubtful:
            continue
        what = "deletions" if layer.kind == "deletions" else "documents and deletions"
        note(
            f"stele: the backup is incomplete: {what} from before {moment(layer.complete_to_ms)} "
            f"UTC may be missing, because too few replicas of {len(layer.doubtful):,} partitions "
            "were read. If that cluster still runs, back it up again once `stele status` shows "
            "all nodes as ready."
        )
    return any(layer.doubtful for layer in layers)
