"""Rewrites the commands suggested in messages, so that users can paste them as printed.

Messages contain commands in backquotes, written for the default cluster: `stele start a2`. For
another cluster, a command needs an extra option, or must run through ssh or kubectl.

Rules
-----
1. A translation never drops a word. If an option has no equivalent, the command stays ``stele``.
2. The chart tells its pods that it runs them. Host names only show the namespace of a pod, and
   stand in for that statement outside the pods.
"""

import re
import shlex
import textwrap
from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple, Protocol

from kvnode.topology.settings import NodeSettings
from kvnode.views.chart import HelmRelease, cite_runbook, name_values
from kvnode.views.formatting import format_list

#: The recovery of a database needs its node to be stopped, which would end the pod.
ADVICE_FOR_DATABASE_OF_POD: Final = (
    "A pod on Kubernetes cannot recover a node's old database, so follow "
    f"{cite_runbook('Restore a cluster that is behind its backup')}"
)
_BACKQUOTED_COMMAND_PATTERN: Final = re.compile(r"`[^`]*`")
DEFAULT_NODE_FILE_PATH: Final = "/etc/stele/node.stele"
_CLUSTER_OPTION_PATTERN: Final = re.compile(r"--var|--cluster")
#: The commands that have no option ``--cluster``.
COMMANDS_WITHOUT_CLUSTER: Final = (
    *("capacity", "cluster new", "config check", "prometheus backup", "run", "unit"),
    *("node-keys create", "node-keys add", "install"),
)

#: The commands that start or stop all nodes.
WholeClusterCommand = Literal["up", "down", "clean"]


class CommandRewriter(Protocol):
    """Rewrites a ``stele`` command so that it addresses one particular cluster."""

    def rewrite_command(self, text: str) -> str:
        """Rewrite a command such as ``stele start a2`` for this cluster, and add backquotes."""

    def rewrite_options(self, text: str) -> str:
        """Rewrite the options that a message names outside a command."""


def needs_cluster_option(command: str) -> bool:
    """Return whether a ``stele`` command acts on a cluster, and does not name one yet."""
    _, *rest = command.split()
    return not any(map(_CLUSTER_OPTION_PATTERN.match, rest)) and not any(
        rest[: len(words)] == words for words in map(str.split, COMMANDS_WITHOUT_CLUSTER)
    )


def rewrite_commands_for_cluster(text: str, style: CommandRewriter) -> str:
    """Rewrite each ``stele`` command in a text, and each option that it names by itself."""

    def rewrite(match: re.Match[str]) -> str:
        command = match[0][1:-1]
        program, *rest = command.split() or [""]
        return style.rewrite_command(command) if program == "stele" and rest else match[0]

    return _BACKQUOTED_COMMAND_PATTERN.sub(rewrite, style.rewrite_options(text))


def wrap_text(text: str, width: int, indent: str = "") -> str:
    """Wrap a text for a terminal. Commands in backquotes and indented lines are never split."""
    protected = _BACKQUOTED_COMMAND_PATTERN.sub(lambda command: command[0].replace(" ", "\0"), text)
    lines = [
        line
        if line.startswith(" ")
        else textwrap.fill(
            line,
            max(width, 2 * len(indent), 1),
            initial_indent=indent,
            subsequent_indent=indent,
            break_long_words=False,
            break_on_hyphens=False,
        )
        for line in protected.split("\n")
    ]
    return "\n".join(lines).replace("\0", " ")


#: The systemd equivalents of commands, with their options, that work only on a node's machine.
SYSTEMD_COMMAND_BY_VERB: Final = {
    "start": "systemctl start stele",
    "stop": "systemctl stop stele",
    "restart": "systemctl restart stele",
    "replace": "systemctl restart stele",
    "logs": "journalctl -u stele -n 20",
    # systemd does not wait for a node to be ready.
    "restart --at-once": "systemctl restart stele",
    "stop --kill": "systemctl kill --signal=KILL stele",
}
#: The commands that interrupt a node's service.
_NODE_STOPPING_COMMANDS: Final = ("stop", "restart", "replace")
#: The DNS name of a pod, as the Helm chart or a multi-cluster Service writes it.
_POD_DNS_NAME_PATTERN: Final = re.compile(
    r"(?P<name>[^.]+)\.(?:[^.]+\.){1,2}(?P<namespace>[^.]+)\.svc(?:\.clusterset\.local)?"
)


class _Pod(NamedTuple):
    namespace: str
    name: str

    @classmethod
    def from_host(cls, host: str) -> _Pod | None:
        found = _POD_DNS_NAME_PATTERN.fullmatch(host)
        return cls(found["namespace"], found["name"]) if found else None

    @property
    def release(self) -> HelmRelease:
        return HelmRelease(self.namespace, host_part_of_node_id(self.name))

    def command(self, verb: str) -> str:
        """Return the equivalent of ``stele VERB``. Kubernetes recreates a pod that is deleted."""
        action = {
            "logs": f"logs --tail=20 {self.name}",
            "stop --kill": f"delete pod --force --grace-period=0 {self.name}",
            # A new pod would get the same volume.
            "replace": f"delete pvc/data-{self.name} pod/{self.name}",
        }.get(verb, f"delete pod {self.name}")
        return f"kubectl --namespace {self.namespace} {action}"


def copy_node_file_command(file: str, host: str) -> str:
    """Return the command that installs a node file on a host. A new pod gets the current one."""
    if pod := _Pod.from_host(host):
        return pod.command("restart")
    source = shlex.quote(f"./{file}" if file.startswith("-") else file)
    return f"scp {source} {_scp_target(host)}:{DEFAULT_NODE_FILE_PATH}"


def advice_for_unknown_host(host: str) -> str:
    if (pod := _Pod.from_host(host)) is None:
        return "add the name to DNS or /etc/hosts"
    return (
        f"a pod has no name until it runs, and {pod.release.kubectl(f'describe pod {pod.name}')} "
        f"shows why it does not; if its volume is lost, see {cite_runbook('Recover from failures')}"
    )


def copy_to_home_command(files: Sequence[str], host: str) -> str:
    """Return the command that copies files into root's home on a host."""
    sources = (f"./{file}" if file.startswith("-") else file for file in files)
    return f"scp {shlex.join(sources)} {_scp_target(host)}:"


def _scp_target(host: str) -> str:
    return shlex.quote(f"root@[{host}]" if ":" in host else f"root@{host}")


def ssh_command(host: str) -> str:
    """Return the start of a command that runs as root on a host."""
    return f"ssh {shlex.quote(f'root@{host}')}"


def host_part_of_node_id(node: str) -> str:
    """Return the host's name from a node id of the form HOST-NUMBER, such as "a1" for "a1-3".

    Returns "" if the id has another form.
    """
    host, _, number = node.rpartition("-")
    return host if number.isdecimal() else ""


class RemoteCommandRewriter:
    """Rewrites ``stele`` commands for a cluster whose nodes run on other hosts.

    ``own_release`` is the Helm release in one of whose pods this process runs, if any.
    ``own_commands`` has the commands, by node and verb, that need no ssh on this machine.
    """

    def __init__(
        self,
        program: str,
        directory: str,
        nodes: Sequence[NodeSettings],
        own_release: HelmRelease | None = None,
        own_commands: Mapping[str, Mapping[str, str]] | None = None,
    ) -> None:
        self._own_commands = own_commands or {}
        self._own_release = own_release
        self._program = program
        self._command_prefix = f"{program} --cluster {directory}"
        self._nodes = nodes
        self._host_by_name = {host_part_of_node_id(node.id): node.host for node in nodes}
        self._host_by_name |= {node.id: node.host for node in nodes}

    def rewrite_command(self, text: str) -> str:
        """Add ``--cluster`` to a ``stele`` command, or replace it with an ssh or kubectl command.

        If the replacement has side effects, a remark in parentheses describes them.
        """
        _, verb, *rest = text.split()
        if not needs_cluster_option(text):
            # DIR stands for the directory that has ca.key, which only the chart's controller has.
            is_placeholder = [verb, *rest[:1]] == ["--cluster", "DIR"] and len(rest) > 1
            if is_placeholder and (release := self.helm_release(rest[1:])):
                return release.translate(" ".join(rest[1:]))
            return f"`{self._program} {text.partition(' ')[2]}`"
        names = [word for word in rest if not word.startswith("-")]
        action = " ".join((verb, *(word for word in rest if word not in names)))
        # `stele replace NODE=HOST` prepares another host, and runs on the operator's machine.
        if action not in SYSTEMD_COMMAND_BY_VERB or not names or "=" in "".join(names):
            if release := self.helm_release((verb, *rest)):
                return release.translate(text.partition(" ")[2])
            return f"`{self._command_prefix} {text.partition(' ')[2]}`"
        commands = (self._command_for_node(action, name) for name in names)
        remark = self._describe_command_side_effects(verb, names) + self._name_releases(names)
        return f"`{'; '.join(dict.fromkeys(commands))}`{remark}"

    def rewrite_options(self, text: str) -> str:
        """Name the chart's values instead of the options that they pass."""
        return name_values(text) if self.helm_release() else text

    def _command_for_node(self, verb: str, name: str) -> str:
        """Return the command that does the work of ``stele VERB NAME`` on a host or a pod."""
        if pod := self._find_pod(name):
            return pod.command(verb)
        if own := self._own_commands.get(name, {}).get(verb):
            return own
        host = self._host_by_name.get(name, "HOST")
        return f"{ssh_command(host)} {SYSTEMD_COMMAND_BY_VERB[verb]}"

    def _find_pod(self, name: str) -> _Pod | None:
        """Return the pod of a node or of a placeholder, if the chart runs the cluster."""
        if pod := _Pod.from_host(self._host_by_name.get(name, "")):
            return pod
        if (release := self.helm_release()) is None:
            return None
        # A node's id ends with the number of its pod.
        number = name.rpartition("-")[2]
        return _Pod(release.namespace, f"{release.name}-{number}" if number.isdecimal() else name)

    def _name_releases(self, names: Sequence[str]) -> str:
        """Return a remark on where kubectl must point, if each region has a release of its own."""
        regions = {node.id: node.region for node in self._nodes}
        named = [*dict.fromkeys(filter(None, map(regions.get, names)))]
        if len({*regions.values()}) < 2 or not named or not self.helm_release():
            return ""
        return f" (in the release of region {format_list(named)})"

    def helm_release(self, arguments: Sequence[str] = ()) -> HelmRelease | None:
        """Return the release that runs a command with these arguments; None without the chart."""
        pods = {node.id: _Pod.from_host(node.host) for node in self._nodes}
        releases = {node: pod.release for node, pod in pods.items() if pod}
        if not pods or len(releases) < len(pods):
            return self._own_release
        named = [releases.get(name) for name in arguments if arguments[0] == "renew"]
        # A region that is to be forgotten has no controller any more.
        others = [release for node, release in releases.items() if node not in arguments]
        return next(filter(None, (*named, self._own_release, *others, *releases.values())))

    def _describe_command_side_effects(self, verb: str, names: Sequence[str]) -> str:
        """Return a remark on the side effects of using ssh or kubectl for ``stele VERB NAMES``.

        For example, stopping a node over ssh also stops the other nodes on its host. Returns "" if
        there are no side effects.
        """
        if verb not in _NODE_STOPPING_COMMANDS:
            return ""
        if any(map(self._find_pod, names)):
            return {
                "stop": " (Kubernetes then restarts the node)",
                "replace": " (this discards the volume)",
            }.get(verb, "")
        # One service runs all nodes of a host.
        hosts = {*map(self._host_by_name.get, names)}
        others = [
            node.id
            for node in self._nodes
            if node.host in hosts
            and node.id not in names
            and host_part_of_node_id(node.id) not in names
        ]
        return f" (this also affects {format_list(others)})" if others else ""

    def advice_for_up_down_or_clean(self, verb: WholeClusterCommand) -> str:
        """Return a sentence on what to do instead of ``stele up``, ``down`` or ``clean``."""
        pods = (self._find_pod(node.id) for node in self._nodes)
        # The chart creates one StatefulSet for each region.
        stateful_sets = dict.fromkeys(pod.release for pod in pods if pod)
        if not stateful_sets:
            start, stop = (
                self.rewrite_command("stele start NODE"),
                self.rewrite_command("stele stop NODE"),
            )
            return {
                "up": f"Start each host's nodes with {start}.",
                "down": f"Stop each host's nodes with {stop}.",
                "clean": f"For each host, run {stop}, then delete its data directory.",
            }[verb]
        scale_down = "; ".join(
            f"kubectl --namespace {namespace} scale statefulset {name} --replicas=0"
            for namespace, name in stateful_sets
        )
        return {
            "up": "Kubernetes runs them. If the cluster was stopped, apply its values again.",
            "down": f"Stop the pods with `{scale_down}`.",
            "clean": f"Follow {cite_runbook('Uninstall')}.",
        }[verb]


def advice_to_take_back(node: str, directory: str, file: str = DEFAULT_NODE_FILE_PATH) -> str:
    """Return how to merge a node's old database into its current one, on the node's host."""
    return (
        "stop the node, run `runuser -u stele -- /opt/stele/bin/python -m kvnode.storage "
        f"--take-back --cluster-file {shlex.quote(file)} --node {node} --directory "
        f"{shlex.quote(directory)}` on its host, and start it"
    )


def advice_for_copied_database(node: str, directory: str) -> str:
    """Return what to do after a node has set aside a database with mismatched key files."""
    return (
        "if no other replica has the data, as after copying all running nodes, recover the old "
        "database first: run `stele recover` in a local cluster; otherwise "
        f"{advice_to_take_back(node, directory)}; once that is done for all such nodes, run "
        "`stele trust --yes NODE` for the one with the most complete data. "
        f"{ADVICE_FOR_DATABASE_OF_POD}"
    )
