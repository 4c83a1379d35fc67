"""Records the notes about a cluster's setup that ``stele doctor`` has printed.

Such a note stays true for years, and would teach operators to skip the doctor's output. It is
printed again if its details change, or if it returns after it was gone. Without a writable place
for the record, every run prints it.
"""

import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from cluster.admin.cluster import Cluster
from kvnode.runtime.paths import is_dir
from kvnode.views.findings import Finding

_FILE: Final = "seen-notes"


def omit_seen_notes(
    cluster: Cluster, findings: Sequence[Finding], *, has_all_nodes: bool
) -> list[Finding]:
    """Return the findings without the notes that an earlier call has returned.

    Args:
        has_all_nodes: Whether every node has responded, so that a missing note is really gone.
    """
    notes, seen = {_digest(note) for note in findings if note.is_setup_note}, set[str]()
    with suppress(OSError):
        file = _record_file(cluster)
        with suppress(FileNotFoundError):
            seen = set(file.read_text(encoding="ascii", errors="replace").split())
        if (recorded := notes if has_all_nodes else notes | seen) != seen:
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            file.write_text("".join(f"{digest}\n" for digest in sorted(recorded)), encoding="utf-8")
    return [finding for finding in findings if _digest(finding) not in seen]


def _digest(finding: Finding) -> str:
    return hashlib.sha256(msgspec.json.encode(finding, order="sorted")).hexdigest()[:32]


def _record_file(cluster: Cluster) -> Path:
    # A service's user has no home, and an operator's files may be read-only or shared.
    if is_dir(run := cluster.var.root / "run"):
        return run / _FILE
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")  # noqa: PTH111 (never raises)
    return Path(state, "stele", f"{cluster.id}.{_FILE}")
