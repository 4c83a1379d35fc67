"""The follower's readiness probe: passes once this container has completed an update.

The nodes report the time since the last complete update started. Only one follower runs at a time,
so an update that is more recent than the container is the container's own.
"""

import os
import sys
import time
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from .admin import Admin
from .errors import Transient

#: The container's command creates this file.
_STARTED: Final = Path("/tmp/started")  # noqa: S108 (the pod's own volume)
#: An update reaches all members, but the operator's file may also list nodes that have left.
_NODES_QUERIED: Final = 3


def has_updated(followed: Mapping[str, Any], age_s: float) -> bool:
    """Return whether a node's view of the backup shows an update within the last ``age_s``."""
    return followed.get("complete_to_ms") is not None and followed["lag_s"] < age_s


def main() -> str | None:
    """Return why the follower is not ready, or None if it is."""
    operator = tomllib.loads(Path(os.environ["STELE_CLUSTER"]).read_text(encoding="utf-8"))
    hosts = dict(enumerate(node["host"] for node in operator["node"][:_NODES_QUERIED]))
    admin, age_s = Admin(operator, hosts), time.time() - _STARTED.stat().st_mtime
    problem = ""
    for node in hosts:
        try:
            status = admin.request(node, "GET", "status")
        except Transient as error:
            problem = f" {error}"
        else:
            if has_updated(status.get("followed_backup", {}), age_s):
                return None
    return f"The follower has not completed an update yet; its log says why.{problem}"


if __name__ == "__main__":
    sys.exit(main())
