"""``stele rotate``: replaces the CA, the certificates and the secret that signs tokens."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from cluster.admin.cluster import Cluster
from cluster.commands.options import (
    ClusterDirectoryOption,
    Invocation,
    OutputFormat,
    OutputOption,
    parse_address,
)
from cluster.commands.tables import AutoFitTable, Printable
from cluster.deployment.operator_file import CA_KEY_FILE
from cluster.directory import OPERATOR_CREDENTIALS_FILE
from cluster.hosts.rotation import Progress, Rotation, fetch_progress
from cluster.hosts.rotation_status import (
    installed_token_files,
    left_behind_finding,
    repeatable_step,
    service_name,
    token_arguments,
)
from cluster.runners.choice import runner_of
from cluster.secure.files import CA_CERTIFICATE_FILE, ClusterFiles
from kvnode.config.commands import DEFAULT_CLUSTER_DIRECTORY
from kvnode.runtime.paths import exists
from kvnode.security.trust import Stage
from kvnode.topology.settings import NodeSettings
from kvnode.views.credentials import REPLACED_TOKEN_IN_USE_S
from kvnode.views.findings import describe_finding
from kvnode.views.formatting import format_duration

ServicesOption = Annotated[
    list[str] | None,
    typer.Option(
        "--service",
        metavar="HOST:PORT",
        help="Operations port of a standalone document service. May be repeated.",
    ),
]


class RotationInvocation(Invocation):
    """Holds the options that ``start`` and ``finish`` share."""

    def __init__(
        self,
        var: ClusterDirectoryOption = DEFAULT_CLUSTER_DIRECTORY,
        output: OutputOption = OutputFormat.TABLE,
        services: ServicesOption = None,
        skip: Annotated[
            list[str] | None,
            typer.Option(
                metavar="NODE",
                help="Send no secrets to this node's host, because a thief could impersonate it. "
                "You then copy its node file yourself. May be repeated.",
            ),
        ] = None,
        force: Annotated[
            bool,
            typer.Option(
                "--force",
                help="Continue although processes are down or lag, or old tokens are in use. They "
                "lose access.",
            ),
        ] = False,
        one_step: Annotated[
            bool,
            typer.Option(
                "--one-step",
                help="Stop when the files have changed, so that you can save them before the nodes "
                "depend on them. Repeat the command to continue.",
            ),
        ] = False,
    ) -> None:
        super().__init__(var, output)
        self._services, self._skip = services, skip or []
        self._force, self._one_step = force, one_step
        #: The options that the next step needs as well.
        self.lasting_options = _repeat_option("--service", services) + _repeat_option(
            "--skip", skip
        )

    @property
    def skipped(self) -> set[str]:
        """The named nodes, and the nodes that share their files."""
        files = ClusterFiles(self.var)
        named = self.cluster.nodes_named(self._skip) if self._skip else []
        return {name for node in named for name in files.find_host(node.id)[1]}

    @contextmanager
    def rotation(self) -> Iterator[Rotation]:
        services, skipped = _parse_services(self, self._services), self.skipped
        with self.var.lock_cluster_files():
            rotation = Rotation(
                self.var,
                services=services,
                skipped=skipped,
                force=self._force,
                one_step=self._one_step,
                report=self.report,
            )
            self.cluster = rotation.cluster
            runner_of(self).sync_files(self.cluster)
            yield rotation

    def print_progress(self, progress: Progress, step: str, *next_steps: str) -> None:
        """Print what lags, and then ``next_steps`` if ``step`` is done."""
        output = [
            *_describe_lagging(self, progress, self.skipped),
            *_describe_old_tokens(self, progress),
        ]
        is_blocked = not progress.done and bool(output)
        command = f"`stele rotate {step}{self.lasting_options}`"
        if is_blocked:
            output.append(f"\nThen repeat {command}.")
            output += ["To continue without them, add --force."] * (progress.phase != "complete")
        elif progress.done:
            # This request uses the operator's renewed file, so its predecessor is not listed.
            cluster = Cluster(self.var)
            targets = [*cluster.roster.current, *_parse_services(self, self._services)]
            files = fetch_progress(cluster, targets).old_operator_files
            progress = replace(progress, old_operator_files=files)
            output += [*_describe_old_operator_files(progress), *next_steps]
        else:
            output.append(f"The files have changed. Save them, and continue with {command}.")
        self.print_final_result(progress, *output, exit_code=is_blocked)


def start(
    call: RotationInvocation,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from",
            metavar="FILE",
            help="Join the rotation that was started in another directory of this cluster, such as "
            "another region's. FILE is that directory's ca.key.",
        ),
    ] = None,
) -> None:
    """Create a new CA and signing secret, and accept them beside the old ones.

    Applications keep working with their tokens and their copy of ca.crt. Safe to repeat until the
    rotation is finished. Exits with code 1 if a process could not be updated.
    """
    with call.rotation() as rotation:
        progress = rotation.start(source)
    root = ClusterFiles(call.var).root
    call.print_progress(
        progress,
        "start",
        "\nThe old credentials work until you finish the rotation. Next:",
        f"1. Give applications and your own load balancers {root / CA_CERTIFICATE_FILE}, which now "
        "has both CAs. Stele's Python clients reread the file; restart other programs. Java's "
        "keytool imports only a file's first certificate, so split the file and import both.",
        "2. Give each application a new token under its present name (`stele token renew FILE` "
        "replaces one in its file), and each other operator a new file (`stele operator new "
        "NAME`).",
        f"3. Replace every copy of {root / OPERATOR_CREDENTIALS_FILE}, such as the backup host's.",
        f"4. Run `stele rotate finish{call.lasting_options}`.",
    )


def finish(call: RotationInvocation) -> None:
    """Switch to the new certificates, and reject the old credentials.

    Applications must have the new ca.crt and new tokens. Safe to repeat. Exits with code 1 if old
    tokens are still in use, or if a process could not be updated.
    """
    with call.rotation() as rotation:
        progress = rotation.finish()
    root = ClusterFiles(call.var).root
    exception = ", except on the processes above" if progress.lagging else ""
    call.print_progress(
        progress,
        "finish",
        f"\nThe rotation is complete{exception}. Next:",
        f"1. Back up {root / CA_KEY_FILE}, because earlier copies are obsolete.",
        f"2. Give applications and your own load balancers {root / CA_CERTIFICATE_FILE} again, and "
        "restart them, so that they stop trusting the old CA.",
    )


def status(call: Invocation, services: ServicesOption = None) -> None:
    """Show a rotation's phase, and the old tokens and operator files that are still in use."""
    progress = fetch_progress(call.cluster, [*call.cluster.nodes, *_parse_services(call, services)])
    stage = Stage(progress.generation, progress.phase)
    state = "a rotation is in progress" if stage.is_rotating else "no rotation is in progress"
    output: list[Printable] = [f"{state}; the credentials are of {stage}"]
    output += _describe_old_operator_files(progress)
    if stage.generation and not progress.done:
        output += [*_describe_lagging(call, progress, set()), *_describe_old_tokens(call, progress)]
        if not progress.old_tokens:
            output.append("the responding processes report no old token in use since they started")
        step = repeatable_step(stage) if progress.lagging else "finish"
        output.append(
            f"\nContinue with `stele rotate {step}{_repeat_option('--service', services)}`."
        )
    else:
        output += [f"{name} {reason}" for name, reason in progress.lagging.items()]
    call.print_final_result(progress, *output)


def _repeat_option(option: str, values: list[str] | None) -> str:
    return "".join(f" {option} {value}" for value in values or ())


def _parse_services(call: Invocation, services: list[str] | None) -> list[NodeSettings]:
    return [call.cluster.service_at(*parse_address(text, "--service")) for text in services or ()]


def _describe_lagging(
    call: Invocation, progress: Progress, skipped: set[str]
) -> Iterator[Printable]:
    nodes, files = {node.id: node for node in call.cluster.roster.nodes}, ClusterFiles(call.var)
    for name, reason in progress.lagging.items():
        if name.startswith(service_name("")):
            advice = "name it with --service HOST:OPS_PORT, unless it is not yours"
        elif name not in nodes:
            advice = "check that it runs, or start it with a current node file"
        elif not exists(file := files.node_file_path(name)):
            advice = "run this command also where its node file is, or copy that file here"
        else:
            advice = describe_finding(
                left_behind_finding(call.var, nodes[name], file), call.var.advice
            ).advice
            if name not in skipped and progress.phase != "complete":
                advice = f"if it is down, run `stele start {name}`; otherwise {advice}"
        yield f"\n{name} {reason}; {advice}"


def _describe_old_operator_files(progress: Progress) -> Iterator[Printable]:
    if not progress.old_operator_files:
        return
    rows = [
        (use.name, use.client, f"{format_duration(use.idle_s)} ago")
        for use in progress.old_operator_files
    ]
    yield ""
    yield AutoFitTable(("old operator file in use", "client", "last used"), rows)
    fate = "no longer work" if progress.phase == "complete" else "stop working when you finish"
    yield (
        f"\nReplace these files, which {fate}. Scheduled backups may depend on one of them. A "
        "follower whose file is already new needs nothing."
    )


def _describe_old_tokens(call: Invocation, progress: Progress) -> Iterator[Printable]:
    if not progress.old_tokens:
        return
    rows = [
        (use.name, use.tenant or "-", use.client, f"{format_duration(use.idle_s)} ago")
        for use in progress.old_tokens
    ]
    yield ""
    yield AutoFitTable(("old token in use", "tenant", "client", "last used"), rows)
    # While processes lag, new tokens may still be of the old generation.
    if progress.lagging and not progress.done:
        return
    yield (
        f"\nReplace or revoke these tokens. A token leaves the list {REPLACED_TOKEN_IN_USE_S} s "
        "after its application has switched to a new one of the same name:\n"
    )
    # A finished rotation has retired the old tokens, so they cannot be renewed.
    files = installed_token_files(call.var) if progress.phase != "complete" else {}
    for command in dict.fromkeys(
        f"stele token renew {files[use.name]}"
        if use.name in files
        else f"stele token new {token_arguments(use)}"
        for use in progress.old_tokens
    ):
        yield "  " + call.var.advice.rewrite_command(command).strip("`")
    yield "\nA token that you did not issue may be a thief's. Run `stele token revoke NAME` for it."
