"""The advice that differs between the ways of running a cluster in more than its commands.

``Advice.remedies`` chooses the class, and ``chart.py`` has that of the Helm chart. The commands in
the results are not rewritten yet, unless a method says so.
"""

import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import ClassVar, override

from cluster.deployment.host_file import FIRST_NODE
from cluster.errors import CommandError, UsageError
from kvnode.views.cluster import NodeView
from kvnode.views.findings import Finding
from kvnode.views.pasting import CommandRewriter, advice_to_take_back

# A subclass needs the arguments that a default ignores.
# ruff: noqa: ARG002


class Remedies:
    """The remedies of a local cluster, which are the defaults of all others."""

    #: Follows the general advice on a peer whose release is too old.
    for_outdated_peer: ClassVar[str] = " Here, run `stele down` and then `stele up`."
    #: Replaces the findings if all nodes are down, unless it is empty.
    for_stopped_cluster: ClassVar[str] = "no node is running; start the cluster with `stele up`"
    #: The steps after a change of the settings on which a load balancer depends.
    for_load_balancer: ClassVar[Sequence[str]] = ()
    #: The variants of the findings ``rotation-lagging`` and ``rotation-missed``.
    kind_of_lagging_node: ClassVar[str] = "node"
    kind_of_missed_rotation: ClassVar[str] = "restart"

    def adapt_findings(self, findings: list[Finding], views: Sequence[NodeView]) -> list[Finding]:
        """Return the findings of a whole cluster, with those that this way of running adds."""
        return findings

    def for_retired_nodes(self, names: Sequence[str]) -> str:
        """Return what remains to be done with the nodes of a region that has left."""
        listed = " ".join(names)
        return f"next, run `stele stop {listed}`, then `stele forget {listed}`"

    def for_no_old_database(self, root: Path) -> CommandError:
        """Return the error of ``stele recover`` if no database on this machine is recoverable."""
        return CommandError(
            f"no node of {root} has a recoverable database. To recover a document, pass its id or "
            "--key; to check the cluster, run `stele doctor`."
        )

    def for_lost_data(self, quoted_location: str, rewriter: CommandRewriter) -> str:
        """Return how to restore a backup into a cluster that has lost data, as it is pasted."""
        # Rewriting would collapse the spaces in a path.
        command = rewriter.rewrite_command("stele restore BACKUP")
        command = command.replace(" restore BACKUP", f" restore {quoted_location}", 1)
        return f"run {command}, and pass the receipts of later erasures to its option --replay"

    def for_missing_key(self, default: Path, *, has_default: bool) -> str:
        """Return how to give a command the key of a backup."""
        # Copying over an existing file could destroy the only key of other backups.
        how = "append its private key" if has_default else "copy that"
        return f"Pass its key file with --backup-key, or {how} to {default}."

    def describe_keys_to_save(self, *, lacks_recovery_key: bool) -> str:
        """Return what a restore needs besides the backup, or ""."""
        return lacks_recovery_key * (
            "a restore also needs the recovery key; unless you have saved it, run `stele backup "
            "recovery-key FILE` where ca.key is"
        )

    def describe_verified_key(self, verdict: str) -> list[str]:
        """Return the lines on whether the key of a verification restores everything."""
        return [verdict]

    def check_own_backup(
        self, location: str, cluster_id: str, read_owner: Callable[[], str | None]
    ) -> None:
        """Raise CommandError if the backup that was set up for this cluster is another's.

        ``read_owner`` returns the backup's cluster id. By default, the run itself reports this.
        """

    def check_foreign_backup(self, location: str, problem: str) -> None:
        """Raise UsageError if another identity is why a backup's key or receipts will not fit.

        By default, the operator has chosen them, so their own errors apply.
        """

    def for_backup_identity(self, location: str, *, needs_secret: bool, is_secure: bool) -> str:
        """Return how to get a cluster with the identity of a backup."""
        like = "the old cluster's directory" + ("" if needs_secret else " or the backup")
        command = "stele cluster new NEW" if is_secure else "stele up --cluster NEW"
        return (
            f"Restore into a cluster that you create with `{command} --like OLD`, where OLD is "
            f"{like}. With the recovery key, use `--like BACKUP --backup-key FILE` instead. To "
            "restore here anyway, pass --new-identity."
        )

    def for_export_identity(self, location: str, *, has_subjects: bool) -> str:
        """Return how to get a cluster with the identity of an export."""
        first = "Load" if has_subjects else "Export and load without --with-ids, or load"
        return f"{first} into a cluster that you create with `stele cluster new NEW --like OLD`."

    def for_receipt_identity(self, of_node: str) -> str:
        """Return what to do with another cluster's receipt, given the advice of a node."""
        return of_node

    def for_erased_content(self, location: str, *, can_update: bool) -> str:
        """Return how to remove the content of replayed erasures from a restored backup."""
        if not can_update:
            return "This cluster cannot update it, so take a new backup and delete this one."
        quoted = shlex.quote(location)
        return f"Remove it there with `stele erase --receipt FILE --backup {quoted}`."


class OfHosts(Remedies):
    """The remedies for nodes on other hosts."""

    for_outdated_peer = ""
    # From here, a stopped cluster looks like one that cannot be reached.
    for_stopped_cluster = ""
    for_load_balancer: ClassVar[Sequence[str]] = (
        "update your load balancer with the output of `stele edge config`",
    )
    kind_of_missed_rotation = "copy"

    @override
    def for_no_old_database(self, root: Path) -> CommandError:
        return UsageError(
            f"the nodes of {root} run on other hosts. To recover a document, pass its id or "
            f"--key. {self._for_old_database()}."
        )

    def _for_old_database(self) -> str:
        return (
            f"To recover a node's database, {self._how_to_take_back()}. Then run `stele trust` if "
            "`stele doctor` suggests it"
        )

    def _how_to_take_back(self) -> str:
        return advice_to_take_back("NODE", "/var/lib/stele/NODE")


class OfFirstHost(OfHosts):
    """The remedies on a first host, whose own node has this database and this node file."""

    def __init__(self, database: Path, node_file: Path) -> None:
        self._paths = str(database.absolute()), str(node_file.absolute())

    @override
    def for_retired_nodes(self, names: Sequence[str]) -> str:
        if FIRST_NODE not in names:
            return super().for_retired_nodes(names)
        return (
            "this host has the cluster's keys, and still runs the backup and the renewals; before "
            'you stop it, follow "The first host\'s region" in docs/regions.md'
        )

    @override
    def _how_to_take_back(self) -> str:
        # This host's old database may be recoverable although its inspection has failed.
        own = advice_to_take_back(FIRST_NODE, *self._paths)
        return f"{super()._how_to_take_back()}. For {FIRST_NODE}, {own}"
