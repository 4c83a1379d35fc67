"""Makes a cluster's directory private again after Kubernetes has applied ``fsGroup``.

At each mount, the kubelet gives all files of a volume to one of the pod's groups, and lets that
group read and write them. A node rejects such a secret, and nobody can run ``chmod`` in a container
that exits at once. Any other mode, owner or group is left for the node to reject.
"""

import os
import stat
from pathlib import Path
from typing import Final

from cluster.directory import ClusterDirectory
from kvnode.runtime.paths import exists, files_like

_GROUP_READ_WRITE: Final = stat.S_IRGRP | stat.S_IWGRP


def undo_fs_group(var: ClusterDirectory) -> bool:
    """Remove the group's access to the private files. Returns whether that was necessary."""
    if not (exists(var.secret_file) and _is_shared_with_own_group(var.secret_file)):
        return False
    paths = {*var.root.iterdir(), *files_like(var.credentials.root, "*")} - {var.secret_file}
    # The secret comes last, so that the next start completes an interrupted change.
    for path in filter(_is_shared_with_own_group, (*paths, var.secret_file)):
        path.chmod(stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXG)
    return True


def _is_shared_with_own_group(path: Path) -> bool:
    found = path.lstat()
    return (
        found.st_mode & (_GROUP_READ_WRITE | stat.S_IRWXO) == _GROUP_READ_WRITE
        and found.st_uid == os.geteuid()
        and found.st_gid in (os.getegid(), *os.getgroups())
    )
