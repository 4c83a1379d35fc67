"""Runs ``stele backup --follow``, and writes a sample to a file after each update.

Usage: ``python -m scripts.recovery.probe FILE ARGUMENTS-OF-STELE``.

The only change to the command is that its clean-up is due on a signal, instead of on the hour. So
a benchmark neither waits for the hour, nor is disturbed by it.
"""

import os
import signal
import sys
import time
from pathlib import Path
from typing import IO, Final
from unittest.mock import patch

import msgspec

from cluster.__main__ import main as stele
from cluster.backup.nodes.client import BackupClient
from cluster.backup.storage.backends import DirectoryStorage
from cluster.backup.writer.cleaning import CleanUpResult
from cluster.backup.writer.following import Follower, Update

CLEAN_UP_SIGNAL: Final = signal.SIGRTMIN + 1


class Sample(msgspec.Struct):
    """The follower's totals since its start, which include merges and clean-ups, and its state."""

    updates: int = 0
    cpu_s: float = 0.0
    written_bytes: int = 0
    clean_ups: int = 0
    removed_documents: int = 0
    layers: int = 0
    records: int = 0
    #: The start of the last complete update, as a Unix time.
    complete_to_s: float = 0.0
    #: The duration of this update, and of the clean-up work since the update before it.
    update_s: float = 0.0
    clean_up_s: float = 0.0


def _run(samples: IO[bytes]) -> None:
    sample, requests = Sample(), list[int]()
    update, clean_up = Follower.update, Follower.clean_up
    commit, write = DirectoryStorage.commit_file, DirectoryStorage.write_or_replace_file

    async def sampled_update(self: Follower, client: BackupClient) -> Update:
        if requests:
            requests.clear()
            self.clean_up_due_ms = 0
        elif self.clean_up_due_ms:
            self.clean_up_due_ms = client.cluster_info.now_ms + client.cluster_info.bucket_ms
        started_s = time.monotonic()
        result = await update(self, client)
        sample.update_s = time.monotonic() - started_s
        sample.updates, sample.cpu_s = sample.updates + 1, time.process_time()
        if result.is_complete and (manifest := self.manifest):
            sample.complete_to_s, sample.layers = result.complete_to_ms / 1000, len(manifest.layers)
            sample.records = manifest.documents + manifest.deletions
        samples.write(msgspec.json.encode(sample) + b"\n")
        sample.clean_up_s = 0.0
        return result

    async def counted_clean_up(self: Follower, for_s: float) -> CleanUpResult | None:
        started_s = time.monotonic()
        if result := await clean_up(self, for_s):
            sample.clean_ups += 1
            sample.removed_documents += result.erased_record_count
        sample.clean_up_s += time.monotonic() - started_s
        return result

    def counted_commit(self: DirectoryStorage, name: str, file: IO[bytes]) -> None:
        commit(self, name, file)
        sample.written_bytes += os.fstat(file.fileno()).st_size

    def counted_write(self: DirectoryStorage, name: str, content: bytes) -> None:
        write(self, name, content)
        sample.written_bytes += len(content)

    signal.signal(CLEAN_UP_SIGNAL, lambda number, _: requests.append(number))
    with (
        patch.object(Follower, "update", sampled_update),
        patch.object(Follower, "clean_up", counted_clean_up),
        patch.object(DirectoryStorage, "commit_file", counted_commit),
        patch.object(DirectoryStorage, "write_or_replace_file", counted_write),
    ):
        stele()


if __name__ == "__main__":
    with Path(sys.argv.pop(1)).open("ab", buffering=0) as output:
        _run(output)
