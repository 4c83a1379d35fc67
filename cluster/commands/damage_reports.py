"""Keeps the cluster's list of damaged backups, which ``stele doctor`` shows, up to date."""

from cluster.backup.nodes import damage
from cluster.commands.options import Invocation
from cluster.errors import CommandError
from cluster.terminal import print_stderr
from kvnode.errors import ConfigError


def record_state(call: Invocation, location: str, *, is_damaged: bool) -> None:
    """Record a backup's state, unless this host has no cluster. A failure only warns."""
    if not call.var.has_cluster():
        return
    from cluster.backup.writer.running import now_ms  # noqa: PLC0415 (the doctor seldom needs it)

    try:
        if is_damaged:
            damage.report(call.cluster, call.var, location, now_ms())
        else:
            damage.withdraw(call.cluster, call.var, location, now_ms())
    except (CommandError, ConfigError) as error:
        _warn(location, error)


def withdraw_if_reported(call: Invocation, location: str, as_of_ms: int) -> None:
    """Withdraw any report about a backup that was intact, or absent, at ``as_of_ms``."""
    is_noted = damage.is_noted(call.var, location)
    try:
        if call.var.has_cluster() and (is_noted or damage.is_reported(call.cluster, location)):
            damage.withdraw(call.cluster, call.var, location, as_of_ms)
    except (CommandError, ConfigError, OSError) as error:
        # A backup is often verified without access to its cluster, and has seldom been reported.
        if is_noted:
            _warn(location, error)


def withdraw_reports_of_removed_backups(call: Invocation) -> None:
    for location in damage.removed_backups(call.var):
        record_state(call, location, is_damaged=False)


def _warn(location: str, error: Exception) -> None:
    print_stderr(f"stele: cannot record the state of {location} for `stele doctor`: {error}")
