"""Reads a node's own keys from the file that the setting ``storage.node_keys`` names.

Rules
-----
1. A node only reads its list. It never creates one, because it cannot tell a first start from a
   missing mount.
2. A list is made durable before its keys are returned. Otherwise a power cut could keep the pages
   that a new key has wrapped, and lose the key.
3. A list in the data directory is rejected. It would protect nothing, and would be set aside with a
   corrupt database.
4. No error quotes the list.
"""

import asyncio
import errno
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from kvnode.config.key_list_format import parse_key_list
from kvnode.config.secret import LOCAL_SECRET_FILE, file_permission_problem
from kvnode.errors import ConfigError
from kvnode.storage.disk import sync_directory
from kvnode.storage.sealing.node_keys import NodeKey, NodeKeys
from kvnode.topology.settings import StorageSettings
from kvnode.views.findings import Finding, make_finding

#: In the setting, this stands for a node's id.
NODE_PLACEHOLDER: Final = "{node}"
#: Where systemd puts the credentials of the service while it runs (systemd.exec(5)).
CREDENTIALS_DIRECTORY: Final = Path("/run/credentials/stele.service")
#: Where the unit that ``stele unit`` prints loads them from.
CREDENTIAL_STORE: Final = Path("/etc/credstore")
_LIST_BYTES_MAX: Final = 64 * 1024
_READ_TIMEOUT_S: Final = 10.0


def key_list_path(storage: StorageSettings, settings_file: Path, node: str) -> Path | None:
    """Return the path of a node's list, or None if the node has no keys of its own."""
    if not storage.node_keys:
        return None
    return settings_file.absolute().parent / storage.node_keys.replace(NODE_PLACEHOLDER, node)


def credential_source(path: Path) -> Path | None:
    """Return the file from which systemd copies a list, or None if the list is no credential."""
    return CREDENTIAL_STORE / path.name if path.parent == CREDENTIALS_DIRECTORY else None


def read_keys_from(file: BinaryIO, name: object) -> list[bytes]:
    """Read a list from an open file or a pipe. Raises ConfigError or OSError."""
    content = file.read(_LIST_BYTES_MAX + 1)
    if len(content) > _LIST_BYTES_MAX:
        raise ConfigError(f"{name} is not a list of node keys: it is too large. Check the path.")
    try:
        return parse_key_list(content)
    except ValueError as error:
        raise ConfigError(
            f"{name} is not a list of node keys: {error}. A list has 64 hexadecimal digits on each "
            "line, the newest key first."
        ) from None


class KeyListFile:
    """The list of a node with a data directory."""

    def __init__(self, path: Path, directory: Path) -> None:
        self.path, self._directory = path, directory
        self._durable_keys: Sequence[NodeKey] = ()
        self._reading: asyncio.Future[Sequence[NodeKey] | ConfigError] | None = None

    async def follow(self) -> Sequence[NodeKey]:
        """Read the list outside the event loop. Raises ValueError."""

        def read() -> Sequence[NodeKey] | ConfigError:
            try:
                return self.read()
            except ConfigError as error:
                return error

        # A mount that hangs must not get another thread at each attempt.
        if self._reading is None or self._reading.done():
            self._reading = asyncio.get_running_loop().run_in_executor(None, read)
        if not (await asyncio.wait([self._reading], timeout=_READ_TIMEOUT_S))[0]:
            raise ValueError(f"{self.path}: the read does not finish. Check its file system.")
        if isinstance(result := self._reading.result(), ConfigError):
            raise ValueError(str(result))  # noqa: TRY004 (the file is invalid)
        return result

    def read(self) -> Sequence[NodeKey]:
        """Return the keys, newest first. This blocks, and raises ConfigError."""
        try:
            return self._read()
        except OSError as error:
            remedy = (
                "Restore the file, or correct storage.node_keys. If the node has no data yet, "
                "`stele node-keys create` creates a list."
            )
            if source := credential_source(self.path):
                remedy = (
                    f"Put the list into {source}, and install the unit that `stele unit` prints. "
                    "The credential exists only while that service runs."
                )
            raise ConfigError(
                f"{self.path}: cannot read the node keys ({error.strerror}). {remedy}"
            ) from error

    def _read(self) -> Sequence[NodeKey]:
        target = Path(os.path.realpath(self.path))
        if target.is_relative_to(os.path.realpath(self._directory)):
            raise ConfigError(
                f"{self.path}: the node keys are in the data directory. Move them to another disk, "
                "and change storage.node_keys."
            )
        # Opening a named pipe would otherwise wait for a writer.
        with open(self.path, "rb", opener=_open_without_waiting) as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise OSError(errno.EINVAL, "not a regular file")
            if mode_and_fix := file_permission_problem(self.path, status):
                raise ConfigError(
                    f"{self.path}: other users can read the node keys {mode_and_fix}."
                )
            keys = [*map(NodeKey, read_keys_from(file, self.path))]
            if keys != self._durable_keys:
                _make_durable(file, {target.parent, self.path.parent})
                self._durable_keys = keys
        return keys


def find_key_list(
    storage: StorageSettings, settings_file: Path, node: str, directory: Path
) -> KeyListFile | None:
    """Return a node's list, or None if the node has no keys of its own."""
    path = key_list_path(storage, settings_file, node)
    return KeyListFile(path, directory) if path else None


def build_node_keys(
    cluster_secret: bytes | None, own: Sequence[NodeKey], only_unwrapping: Sequence[NodeKey] = ()
) -> NodeKeys:
    """Return all keys of a node. Raises ConfigError."""
    try:
        return NodeKeys(cluster_secret, own, only_unwrapping)
    except ValueError as error:
        raise ConfigError(f"the list of node keys is unusable: {error}.") from error


def key_placement_findings(node: str, key_file: Path, directory: Path) -> list[Finding]:
    """Report if a copy of a data directory's file system would include the file with its key."""
    source = credential_source(key_file)
    try:
        # The service may not look into the credential store, but it can see where that is.
        if (source.parent if source else key_file).stat().st_dev != directory.stat().st_dev:
            return []
    except OSError:
        # A credential may come from elsewhere.
        return []
    is_local = key_file.name == LOCAL_SECRET_FILE and directory.is_relative_to(key_file.parent)
    kind = "local" if is_local else "host"
    return [make_finding("node-key-beside-data", node, file=str(source or key_file), kind=kind)]


def _open_without_waiting(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK)


def _make_durable(file: BinaryIO, directories: set[Path]) -> None:
    try:
        os.fsync(file.fileno())
        for directory in directories:
            # A node may be allowed to open the file, but not to list its directory.
            with suppress(PermissionError):
                sync_directory(directory)
    except OSError as error:
        # These file systems have nothing to write.
        if error.errno not in (errno.EINVAL, errno.EROFS, errno.ENOTSUP):
            raise
