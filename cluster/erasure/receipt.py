"""``Receipt`` is the verdict on an erasure, with the cluster, the operator and the backups.

A receipt contains no key, and only a prefix of the cluster's id. A key's id is a hash under the
cluster's id, so the complete id would let a reader test guesses of a key.
"""

from typing import Final, Literal

from cluster.backup.writer.forgetting import BackupErasure
from kvnode.views.verdict import Verdict

#: How many hexadecimal digits of the cluster's id a receipt has. The other 80 bits stay unknown.
CLUSTER_ID_DIGITS: Final = 12


class Receipt(Verdict, frozen=True, kw_only=True):
    """The state of an operator's erasure."""

    #: The start of the cluster's id.
    cluster: str
    #: A fingerprint of the cluster secret, on which tenants' ids and subjects depend.
    secret_id: str
    requested_by: str
    backups: list[BackupErasure]

    @property
    def backup_state(self) -> Literal["clean", "pending", "none_known"]:
        """The state of the named backups, or else of the latest backup that the cluster knows."""
        if self.backups:
            return "pending" if "backup" in self.obstacles else "clean"
        return "pending" if self.last_backup_at else "none_known"
