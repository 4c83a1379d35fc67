"""Checks how long after a take's response a key on some replica's disk still opens the secret.

The sealed values are copied from the ends of LevelDB's logs, and decrypted with the code of
``stele audit``. Searching all files would take longer than the time that is measured.
"""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory
from typing import Final

import typer

from cluster.audit.sealed import Decrypter, Keys
from cluster.secure.key_sources import find_node_keys
from docservice.client import Client, How
from kvnode.storage.sealing.page_files import KEY_FILE_NAMES
from scripts.command import run
from scripts.stage.cluster import ClusterError, LocalCluster, wait_until

_LOG_BLOCK_BYTES: Final = 32_768
_LOG_HEADER_BYTES: Final = 7
_SECRETS: Final = 9
#: The manual promises about a second. The rest is for the disks' syncs and for polling.
_EXPOSURE_MAX_S: Final = 2.0


class _Disk:
    """A node's key files, and the blocks that its logs get from now on."""

    def __init__(self, directory: Path, files: ExitStack) -> None:
        self._directory = directory
        self._first_blocks = {log: _last_used_block(log) for log in directory.glob("*.log")}
        self._ends: dict[Path, bytes] = {}
        self._key_files = [
            files.enter_context((directory / name).open("rb")) for name in KEY_FILE_NAMES
        ]
        self._keys = Keys(find_node_keys(directory).keys)
        for file in self._key_files:
            self._keys.add(file)

    def reveals(self, secret: bytes) -> bool:
        for log in self._directory.glob("*.log"):
            with suppress(FileNotFoundError):
                self._ends[log] = b"".join(self._new_blocks(log))
        return any(
            secret in end + b"".join(Decrypter(self._keys).decrypt([end]))
            for end in self._ends.values()
        )

    def _new_blocks(self, log: Path) -> Iterator[bytes]:
        with log.open("rb") as file:
            file.seek(self._first_blocks.get(log, 0) * _LOG_BLOCK_BYTES)
            while block := file.read(_LOG_BLOCK_BYTES):
                yield block[_LOG_HEADER_BYTES:]

    def sync_keys(self) -> None:
        """Wait for the disk, because ``reveals`` has read the page cache."""
        for file in self._key_files:
            os.fdatasync(file.fileno())


def _last_used_block(log: Path) -> int:
    """Return the number of a log's last block, not counting preallocated zeros."""
    with log.open("rb") as file:
        for number in range(log.stat().st_size // _LOG_BLOCK_BYTES, 0, -1):
            if any(os.pread(file.fileno(), _LOG_HEADER_BYTES, number * _LOG_BLOCK_BYTES)):
                return number
    return 0


def _exposure_s(cluster: LocalCluster) -> float:
    """Store and take a secret, and return how long it stays readable. Raises ClusterError."""
    secret, key = token_hex(16), f"secret/{token_hex(8)}"
    with ExitStack() as files, Client(cluster.http_urls) as client:
        disks = [_Disk(cluster.var.node_directory(node), files) for node in cluster.nodes]
        client.create(secret, key=key, ttl_seconds=300, how=How("all"))
        if not all(disk.reveals(secret.encode()) for disk in disks):
            raise ClusterError("a secret was not found on every disk before it was taken.")
        client.take(key=key)
        taken_s = time.monotonic()
        wait_until(lambda: not any(disk.reveals(secret.encode()) for disk in disks))
        for disk in disks:
            disk.sync_keys()
        return time.monotonic() - taken_s


def main() -> None:
    """Take secrets from three nodes, and report how long their disks still reveal each one.

    Exit code 1: a secret stayed readable for more than two seconds.
    """
    with (
        TemporaryDirectory(prefix="stele-exposure-") as directory,
        closing(LocalCluster(Path(directory), config="[storage]\nballast_bytes = 0\n")) as cluster,
    ):
        cluster.up()
        exposures_s = [_exposure_s(cluster) for _ in range(_SECRETS)]
    typer.echo(
        f"{_SECRETS} secrets were unreadable {min(exposures_s):.2f} to {max(exposures_s):.2f} s "
        "after their takes"
    )
    if max(exposures_s) > _EXPOSURE_MAX_S:
        raise typer.Exit(1)


if __name__ == "__main__":
    run("exposure", main)
