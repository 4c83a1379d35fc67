"""Runs a follower beside a staged cluster, and decrypts backups for ``scripts.stage.search``."""

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from cluster.backup.storage.backends import BackupError, DirectoryStorage
from cluster.directory import BACKUP_KEY_FILE
from cluster.keys.key_file import add_key, read_keys
from scripts.stage.cluster import ClusterError, LocalCluster, complete_lines, wait_until
from scripts.stage.expect import expect
from scripts.stage.report import say

_INTERVAL_S: Final = 2
#: A follower retries a failed clean-up after 60 s.
_CATCH_UP_TIMEOUT_S: Final = 180.0


@contextmanager
def running_follower(cluster: LocalCluster) -> Iterator[Callable[[], None]]:
    """Keep an encrypted backup of a cluster during a ``with`` block.

    Provides the check to call once the cluster has recovered. It raises ClusterError.
    """
    key, log = cluster.directory / "keys" / BACKUP_KEY_FILE, cluster.directory / "follower.log"
    key.parent.mkdir()
    add_key(key)
    backup = str(cluster.directory.resolve() / "backup"), f"--backup-key={key.resolve()}"
    options = "--follow", f"--interval={_INTERVAL_S}", "--allow-same-disk"
    command = cluster.command("backup", *backup, *options)

    def is_followed(since_s: float) -> bool:
        expect(follower.poll() is None, f"the follower keeps running; see {log}")
        views = [cluster.view(node, "backup/follower") for node in cluster.nodes]
        expect(not all(view["is_ahead"] for view in views), "no rollback is reported")
        return any((view["complete_to_ms"] or 0) > 1000 * since_s for view in views)

    def has_lost_writes() -> bool:
        return any("the cluster has lost" in line for line in complete_lines(log)[-1:])

    def check() -> None:
        since_s = time.time()
        wait_until(lambda: is_followed(since_s) or has_lost_writes(), _CATCH_UP_TIMEOUT_S)
        if not is_followed(since_s):
            # A write that was never acknowledged may have been on a destroyed disk only.
            say(f"{complete_lines(log)[-1]} That advice is followed.")
            cluster.stele("restore", *backup)
            wait_until(lambda: is_followed(since_s), _CATCH_UP_TIMEOUT_S)
        cluster.stele("backup", "verify", *backup, "--live")
        say("the followed backup has caught up, and matches the cluster")

    with (
        log.open("wb") as output,
        subprocess.Popen(command, cwd=cluster.directory, stdout=output, stderr=output) as follower,
    ):
        try:
            yield check
        finally:
            follower.kill()


def decrypt_backup_file(path: Path, searched: Path) -> bytes:
    """Decrypt a file with a key from below the searched directory, or from a cluster beside it.

    Raises ClusterError if no key opens it, so that no search passes for lack of a key.
    """
    beside = searched.parent.glob(f"*/{BACKUP_KEY_FILE}")
    for key_file in sorted({*searched.rglob(BACKUP_KEY_FILE), *beside}):
        storage = DirectoryStorage(path.parent, read_keys(key_file))
        with suppress(BackupError), storage.open_content(path.name) as content:
            return content.read()
    raise ClusterError(
        f"cannot search {path}: no {BACKUP_KEY_FILE} in or beside {searched} opens it"
    )
