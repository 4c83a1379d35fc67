"""Adapts the commands that messages suggest to the way in which a cluster is run."""

import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from cluster.deployment.host_file import FIRST_NODE, HostFile, Supervisor
from cluster.deployment.sites import Site
from cluster.errors import CommandError
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.commands import (
    LocalCommandRewriter,
    own_helm_release,
    quote_path,
    stele_executable_command,
)
from kvnode.errors import ConfigError
from kvnode.runtime.paths import lexists
from kvnode.topology.settings import NodeSettings
from kvnode.views.chart import HelmRelease, name_values
from kvnode.views.pasting import (
    SYSTEMD_COMMAND_BY_VERB,
    RemoteCommandRewriter,
    WholeClusterCommand,
    rewrite_commands_for_cluster,
)

if TYPE_CHECKING:
    from cluster.deployment.remedies import Remedies


class _Directory(Protocol):
    """The part of ``cluster.directory.ClusterDirectory`` on which advice depends."""

    @property
    def root(self) -> Path: ...
    @property
    def cluster_file(self) -> Path: ...
    @property
    def host(self) -> HostFile: ...
    @property
    def site(self) -> Site: ...
    @property
    def recovery_key_file(self) -> Path: ...
    def node_file(self, node: str) -> Path: ...
    def node_directory(self, node: str) -> Path: ...


class Advice:
    """The ``CommandRewriter`` of a cluster's directory."""

    def __init__(self, var: _Directory) -> None:
        self._var = var
        self._current_nodes: Sequence[NodeSettings] = ()

    def rewrite_text(self, text: str) -> str:
        """Rewrite all commands and options that a message names."""
        return rewrite_commands_for_cluster(text, self)

    def rewrite_command(self, words: str) -> str:
        """Return a command line, such as ``stele start a2``, for use in a message to the user.

        The command line is adjusted to act on this cluster, for example with ``--cluster DIR``. It
        includes the path of the ``stele`` program if necessary, because the program may not be on
        PATH.
        """
        var = self._var
        if "BACKUP" in words.split() and (backup := var.host.backup) and _is_pasteable(backup):
            words = words.replace(" BACKUP", f" {shlex.quote(backup)}", 1)
        if var.site.is_remote:
            return self._remote.rewrite_command(words)
        if words == f"stele logs {FIRST_NODE}" and var.host.is_service:
            # The node's own log lacks the reason for a start that was refused.
            return f"`{SYSTEMD_COMMAND_BY_VERB['logs']}`"
        is_start = words in ("stele up", f"stele start {FIRST_NODE}")
        if is_start and var.host.supervisor is Supervisor.TERMINAL:
            return f"`{self.serve_command()}`"
        return LocalCommandRewriter(var.root).rewrite_command(words)

    def rewrite_options(self, text: str) -> str:
        # Most messages name no option, and their command may have no access to this directory.
        named = name_values(text)
        return named if named != text and self._helm_release else text

    def serve_command(self) -> str:
        """Return the command line with which ``stele serve`` runs the directory."""
        options = self._var.host.serve_options()
        # Root may paste the command, although the node has written its host file.
        options = options if all(map(_is_pasteable, options)) else []
        words = stele_executable_command(), "serve", quote_path(self._var.root)
        return " ".join((*words, *map(shlex.quote, options)))

    def for_whole_cluster(self, verb: WholeClusterCommand) -> str:
        """Return what to do instead of ``stele VERB`` if the nodes run on other hosts."""
        return self._remote.advice_for_up_down_or_clean(verb)

    def for_missing_cluster(self) -> str:
        """Return how the directory gets a cluster."""
        var = self._var
        if var.host.is_service:
            return (
                "Its service has yet to create or restore it, and `journalctl -u stele` shows why. "
                "If that service is stopped, run `systemctl start stele`"
            )
        if lexists(var.recovery_key_file):
            return (
                f"To restore the cluster of its {var.recovery_key_file.name}, run `stele serve "
                "--backup TARGET`, or wait until that command has started"
            )
        up = self.rewrite_command("stele up")
        return f"Create one with {up}, or choose another with --cluster DIR"

    def require_start_in_background(self) -> None:
        """Fail with the command to use, if the first node runs only under ``stele serve``."""
        host = self._var.host
        if host.is_service:
            raise CommandError(f"the service stele runs {FIRST_NODE}. Start it with `stele up`.")
        if host.backup or self._var.site.has_grown:
            need = "runs its backup's follower" if host.backup else "opens it to its peers"
            raise CommandError(
                f"{FIRST_NODE} was not started, because only its own command {need}. Start it with "
                f"`stele start {FIRST_NODE}`."
            )

    @property
    def remedies(self) -> Remedies:
        """The advice that differs in more than its commands."""
        # Most commands give no such advice.
        from cluster.deployment import chart, remedies  # noqa: PLC0415

        var = self._var
        if release := self._helm_release:
            return chart.OfChart(release)
        if var.site.has_grown:
            return remedies.OfFirstHost(var.node_directory(FIRST_NODE), var.node_file(FIRST_NODE))
        return remedies.OfHosts() if var.site.is_remote else remedies.Remedies()

    @property
    def _helm_release(self) -> HelmRelease | None:
        """The release that suggested commands address, if the Helm chart runs the cluster."""
        return self._remote.helm_release() if self._var.site.is_remote else None

    def use_hosts(self, nodes: Sequence[NodeSettings]) -> None:
        """Make suggested ssh and kubectl commands name these nodes' hosts, and not the file's."""
        self._current_nodes = nodes
        self.__dict__.pop("_remote", None)

    @cached_property
    def _remote(self) -> RemoteCommandRewriter:
        """It is cached, because creating it reads the cluster file."""
        nodes: Sequence[NodeSettings] = ()
        # Without a valid file, the advice has a placeholder instead of each host.
        with suppress(ConfigError):
            nodes = self._current_nodes or read_cluster_file(self._var.cluster_file).node
        program, root = stele_executable_command(), shlex.quote(str(self._var.root))
        own = {FIRST_NODE: self._commands_of_first_host()} if self._var.site.has_grown else {}
        return RemoteCommandRewriter(program, root, nodes, own_helm_release(), own)

    def _commands_of_first_host(self) -> Mapping[str, str]:
        if self._var.host.is_service:
            return SYSTEMD_COMMAND_BY_VERB
        rewrite = LocalCommandRewriter(self._var.root).rewrite_command
        own = {
            verb: rewrite(f"stele {verb} {FIRST_NODE}").strip("`")
            for verb in SYSTEMD_COMMAND_BY_VERB
        }
        return own | dict.fromkeys(("start", "replace"), self.serve_command())


def _is_pasteable(word: str) -> bool:
    return word.isprintable() and "`" not in word
