"""Makes sure that only one host continues a backup after ``stele serve`` has restored it.

Rules
-----
1. An idle follower writes nothing, so it looks like a dead one. A restore therefore first *knocks*:
   it changes one time in the manifest by a millisecond. The follower of any release responds to
   another writer with a manifest of its own (``cluster.backup.writer.following``, rule 5).
2. A restored host *claims* the backup before it serves. The old host is then behind and replaced,
   whenever it comes back (``cluster.backup.writer.lineage``, rule 8).
3. Both steps hold the lock, and change no layer's files. So they work on a damaged backup too.
4. A restore may go on without these steps only if the target is readable, and keeps rejecting
   writes. After a mere outage, it would otherwise fence a host that it has never checked for.
"""

import secrets
import time
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from cluster.backup.format.manifest import Manifest, read_manifest
from cluster.backup.storage.backends import BackupError, BackupLocked, Storage
from cluster.backup.writer import lineage
from cluster.backup.writer.following import IDLE_POLL_INTERVAL_S
from cluster.backup.writer.running import now_ms
from cluster.backup.writer.target import TargetChanged, amend_manifest
from cluster.errors import CommandError

#: Three of a follower's default intervals.
_RESPONSE_WAIT_S: Final = 15.0
#: The lock of a killed follower lasts for 90 s in S3.
_LOCK_WAIT_S: Final = 120.0
_POLL_INTERVAL_S: Final = 1.0
_WRITE_ATTEMPTS: Final = 3


class BackupInUse(CommandError):
    """A cluster still writes to a backup that another host is about to continue."""

    def __init__(self, storage: Storage) -> None:
        super().__init__(
            f"{storage} has changed during the restore, so its cluster still runs. To take its "
            "place, stop it for good, and add --alone. To test a restore, use an empty directory "
            "and add --rehearse."
        )


class Unwritable(CommandError):
    """A target is full or read-only (rule 4)."""

    def __init__(self, storage: Storage, error: Exception) -> None:
        self.problem = f"cannot write to {storage} ({error})"
        super().__init__(f"{self.problem}. Fix that, and run the same command.")


def require_unchanged(storage: Storage, manifest: Manifest) -> None:
    """Raise BackupInUse if another host has written the manifest. Raises OSError."""
    if (stored := read_manifest(storage)) is None:
        raise CommandError(
            f"the backup in {storage} has disappeared during the restore. Check that its disk or "
            "share is mounted, and run the same command."
        )
    if stored != manifest:
        raise BackupInUse(storage)


def knock(storage: Storage, manifest: Manifest) -> Manifest:
    """Apply rule 1, and return the new manifest. Raises CommandError or OSError."""
    layers = [*manifest.layers]
    finished = [at for at, layer in enumerate(layers) if layer.finished_ms]
    if not finished:
        return manifest
    last = layers[finished[-1]]
    layers[finished[-1]] = replace(last, finished_ms=last.finished_ms + 1)
    return _replace_manifest(storage, manifest, replace(manifest, layers=layers))


def knock_wait_s(storage: Storage) -> float:
    """Return how long a follower may need to respond. It reads a billed storage less often."""
    return _RESPONSE_WAIT_S + IDLE_POLL_INTERVAL_S * storage.is_billed


def wait_for_silence(storage: Storage, manifest: Manifest) -> None:
    """Raise BackupInUse if a follower responds to a knock. Raises OSError."""
    deadline_s = time.monotonic() + knock_wait_s(storage)
    while time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)
        require_unchanged(storage, manifest)


def claim(storage: Storage, manifest: Manifest, writer: str) -> Manifest:
    """Apply rule 2, and return the new manifest. Raises CommandError or OSError."""
    if (state := manifest.following) is None or state.writer == writer:
        return manifest

    stride = int.from_bytes(secrets.token_bytes(lineage.STRIDE_BYTES))
    claimed = lineage.taken_over(state, writer, now_ms(), stride)
    return _replace_manifest(storage, manifest, replace(manifest, following=claimed))


def _replace_manifest(storage: Storage, old: Manifest, new: Manifest) -> Manifest:
    deadline_s = time.monotonic() + _LOCK_WAIT_S
    failure_count = 0
    while time.monotonic() < deadline_s:
        require_unchanged(storage, old)
        try:
            with suppress(BackupLocked, TargetChanged), storage.lock():
                return amend_manifest(storage, old, new)
        except (OSError, BackupError) as error:
            # A write may fail although it is stored. That must not look like another host.
            stored = read_manifest(storage)
            if stored and stored == replace(new, version=stored.version):
                return stored
            failure_count += 1
            if failure_count == _WRITE_ATTEMPTS:
                raise Unwritable(storage, error) from error
        time.sleep(_POLL_INTERVAL_S)
    raise CommandError(
        f"{storage} is locked, so another command writes to it. Stop that command and its "
        "cluster, and try again. To test a restore, use an empty directory and add --rehearse."
    )
