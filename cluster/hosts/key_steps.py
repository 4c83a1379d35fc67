"""The shell commands that give a host the lists of node keys that its node file names.

None of them overwrites a list that the host has.
"""

import os
import shlex
from pathlib import Path
from typing import Final

from kvnode.config.commands import quote_path
from kvnode.config.key_list import credential_source, key_list_path
from kvnode.config.nodefile import read_raw_settings_and_credentials
from kvnode.topology.settings import StorageSettings
from kvnode.views.pasting import DEFAULT_NODE_FILE_PATH, ssh_command

_PROGRAM: Final = "/opt/stele/bin/stele"
_INSTALL_UNIT: Final = (
    f"{_PROGRAM} unit > /etc/systemd/system/stele.service && systemctl daemon-reload"
)


def key_list_commands(node_file: Path, host: str, moved_from: Path | None = None) -> list[str]:
    """Return the commands to run between copying a node file and starting its service.

    Args:
        moved_from: The cluster file of a local cluster whose databases move to the host. They need
            their present lists, whereas a new list will do for an empty disk.
    """
    tables, bundle = read_raw_settings_and_credentials(node_file)
    assert bundle is not None
    table = tables.get("storage")
    storage = StorageSettings(
        node_keys=table.get("node_keys", "") if isinstance(table, dict) else ""
    )
    commands, has_credential = [], False
    for node in bundle.credentials:
        if (path := key_list_path(storage, Path(DEFAULT_NODE_FILE_PATH), node.name)) is None:
            continue
        source = credential_source(path)
        has_credential |= source is not None
        target = source or Path(os.path.normpath(path))
        quoted = shlex.quote(str(target))
        old = moved_from and key_list_path(storage, moved_from, node.name)
        steps = [
            f"mkdir -p {'-m 700 ' if source else ''}{shlex.quote(str(target.parent))}",
            f"(umask 077; set -C; cat > {quoted})"
            if old
            else f"(test -e {quoted} || {_PROGRAM} node-keys create {quoted})",
            *([] if source else [f"chown stele: {quoted}"]),
        ]
        redirection = f" < {quote_path(source or old)}" if old else ""
        commands.append(f"{ssh_command(host)} {shlex.quote(' && '.join(steps))}{redirection}")
    if has_credential:
        commands.append(f"{ssh_command(host)} {shlex.quote(_INSTALL_UNIT)}")
    return [*dict.fromkeys(commands)]
