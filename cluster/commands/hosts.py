"""The commands for secure clusters on several hosts: their files, services, operators and tokens.

The rule: lines to be pasted stand alone, and results for programs on standard output.
"""

import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Final, TypeVar

import typer
from msgspec.structs import astuple

from cluster.commands.options import (
    ConfigOption,
    Invocation,
    LikeOption,
    Result,
    SomeNodesArgument,
    WaitOption,
    console,
    note,
)
from cluster.commands.tables import FittingTable, Shown
from cluster.config.nodefile import Identity, read_secret
from cluster.config.topology import node_named, read_cluster_file
from cluster.errors import UsageError
from cluster.hosts import members
from cluster.hosts.files import CERTIFICATE_FILE, KEY_FILE, ClusterFiles, create, identity_of
from cluster.hosts.plan import PORT_BASE_DEFAULT, Host, moved, plan, read_names, read_place
from cluster.local import admin, launch
from cluster.local.admin import MANY, Ask, Declined, NoAnswer, first_answer
from cluster.local.launch import named
from cluster.local.startup import wait_elsewhere
from cluster.local.supervisor import run_host
from cluster.local.vardir import OPERATOR_FILE, VarDirectory, shown_path, stele_program
from kvnode.security.identity import name_of_operator
from kvnode.security.tokens import Scope
from kvnode.views.formatting import listed
from kvnode.views.nodes import AccessView, Quota

DEFAULT_FILE: Final = Path("/etc/stele/node.stele")
#: The data directory of the systemd service.
DATA: Final = Path("/var/lib/stele")
_UNIT: Final = Path(members.__file__).with_name("stele.service")
#: The program path in the unit's template, which ``unit_text`` replaces.
_PROGRAM: Final = "/opt/stele/bin/stele"
_PREPARED: Final = "First install Stele and its service on each new host; see docs/deploy.md."
_Answer = TypeVar("_Answer")

NamesOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="HOST",
        help=(
            "Extra host name or address for all certificates, such as a load balancer's. May be "
            "repeated."
        ),
    ),
]
PerHostOption = Annotated[
    int, typer.Option("--per-host", help="Nodes per host. Each node uses about one core.")
]
TokenArgument = Annotated[
    str, typer.Argument(metavar="NAME", help="Token name, usually that of the application.")
]
OperatorArgument = Annotated[str, typer.Argument(metavar="NAME", help="Operator name.")]


def new(
    call: Result,
    directory: Annotated[
        Path, typer.Argument(metavar="NAME", help="Directory to create for the cluster's files.")
    ],
    node: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NODE=HOST",
            help=(
                "A node and its host, such as a1=10.0.0.1 or a1=node1.example. Optionally append "
                ",region=eu or ,zone=z1 or ,weight=2, and ,advertise=HOST if peers reach it at "
                "another address than it listens on. May be repeated."
            ),
        ),
    ] = None,
    per_host: PerHostOption = 1,
    port_base: Annotated[
        int,
        typer.Option(
            help="Port for clients. The RPC port is 1000 higher, and the operations port 2000."
        ),
    ] = PORT_BASE_DEFAULT,
    config: ConfigOption = None,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from",
            help="Convert this local cluster instead of creating an empty one.",
            metavar="VAR",
        ),
    ] = None,
    like: LikeOption = None,
    same_ca: Annotated[
        bool,
        typer.Option(
            "--same-ca",
            help="With --like, also keep the certificate authority, so that the nodes of both "
            "directories trust each other. Never use it for a restore drill.",
        ),
    ] = False,
    name: NamesOption = None,
) -> None:
    """Create the CA, operator file and node files of a secure cluster.

    Starts nothing. With --from, the nodes of a local cluster keep their names, settings and
    documents; without --node they stay on this host.
    """
    places = [read_place(one) for one in node or ()]
    if same_ca and like is None:
        raise UsageError("--same-ca needs the cluster whose CA to keep. Add --like OLD.")
    signing = ClusterFiles(VarDirectory(like)).signing() if same_ca and like else None
    if source is not None:
        if per_host != 1 or config is not None or like is not None:
            raise UsageError(
                "--from keeps the existing nodes and settings. Omit --per-host, --config and "
                "--like."
            )
        old = VarDirectory(source)
        settings, hosts = moved(old.settings(), places, port_base=port_base)
        secret = read_secret(old.secret_file).hex()
    elif places:
        identity = Identity() if like is None else identity_of(VarDirectory(like))
        settings, hosts = plan(
            identity.cluster_id, places, per_host=per_host, port_base=port_base, config=config
        )
        secret = identity.secret
    else:
        raise UsageError("no hosts given. Pass them as --node a1=10.0.0.1 --node a2=10.0.0.2.")
    files = create(directory, settings, hosts, secret, read_names(name or ()), signing)
    made = [
        {"file": str(file), "host": host.nodes[0].host, "nodes": [one.id for one in host.nodes]}
        for file, host in zip(files, hosts, strict=True)
    ]
    said = _welcome(directory, files, hosts, None if places else source)
    if like is not None:
        restore = VarDirectory(directory).command("stele restore BACKUP").strip("`")
        said.append(
            "\nThe old cluster's tokens are valid here too, and its revocations are in its "
            "backup.\n"
            f"Restore that backup before you let clients in:\n\n  {restore}"
        )
    call.finish({"directory": str(directory), "files": made}, *said)


def _welcome(
    directory: Path, files: Sequence[Path], hosts: Sequence[Host], served: Path | None
) -> list[Shown]:
    """Describe a new cluster's files, and the commands to run next.

    ``served`` is the local cluster that was converted, if its nodes stay on this host.
    """
    pairs = list(zip(files, hosts, strict=True))
    # For a large cluster, show one host as an example. `-o json` lists them all.
    more = len(pairs) - 1 if len(pairs) > MANY else 0
    pairs = pairs[: len(pairs) - more]
    made = [
        (str(directory / KEY_FILE), "signs certificates; keep it secret, and back it up"),
        (str(directory / CERTIFICATE_FILE), "lets applications verify the cluster"),
        (str(directory / OPERATOR_FILE), "gives operator access from any machine"),
        *(
            (str(file), f"runs {listed([one.id for one in host.nodes])} on {host.nodes[0].host}")
            for file, host in pairs
        ),
    ]
    if served is None:
        how = "Copy each file to its host, and start the nodes:"
        steps = [line for file, host in pairs for line in _to_host(file, host.nodes[0].host)]
    else:
        how = "Stop the cluster, then run each node in its own terminal:"
        program, databases = stele_program(), shown_path(served / "nodes")
        steps = [f"{program} down --var {shown_path(served)}"]
        steps += (f"{program} run {shown_path(file)} --directory {databases}" for file, _ in pairs)
    said = [f"\n{how}\n", *(f"  {line}" for line in steps)]
    said += [f"\nand the same for each of the other {more:,} hosts."] * bool(more)
    said += [f"\n{_PREPARED}"] * (served is None)
    status = VarDirectory(directory).command("stele status").strip("`")
    table = FittingTable(("file", "what it does"), made, more=more)
    return [table, *said, f"\nThen check the cluster:\n\n  {status}"]


def _to_host(file: Path, host: str) -> tuple[str, str]:
    """Return the two commands that copy a node file to its host and start the service there."""
    target = f"'root@[{host}]'" if ":" in host else f"root@{host}"
    return (
        f"scp {shown_path(file)} {target}:{DEFAULT_FILE}",
        f"ssh root@{host} 'systemctl enable stele; systemctl restart stele'",
    )


def _show_steps(call: Invocation, file: Path, host: str) -> None:
    call.say("\nCopy the node file to its host, and start the service:\n")
    for line in _to_host(file, host):
        call.say(f"  {line}")
    settings = read_cluster_file(file)
    named = (settings.tls.certificate, settings.tls.key, settings.auth.jwks)
    if beside := [one for one in named if one and "://" not in one]:
        call.say(f"\nThe file refers to {', '.join(beside)}: copy that from another host first.")
    call.say(f"\n{_PREPARED}\n")


def add(
    call: Invocation,
    place: Annotated[
        str,
        typer.Argument(
            metavar="NODE=HOST",
            help="The new node and its host, such as a4=10.0.0.4,region=eu,zone=z1.",
        ),
    ],
    per_host: PerHostOption = 1,
    wait: WaitOption = True,
) -> None:
    """Add a host to a secure cluster, and rebalance the data.

    The other hosts need no changes.
    """
    where = read_place(place)
    if not call.var.remote:
        raise UsageError(
            f"{call.var.root} is a local cluster. Add a node with `stele layout stage --add "
            f"{where.name}`."
        )
    with call.var.changing():
        file, names = members.add(call.var, where, per_host, call.screen)
    _show_steps(call, file, where.host)
    if not wait:
        call.say("once the node runs, admit it with `stele layout commit`")
        call.finish({"file": str(file), "nodes": names, "state": "staged"})
        return
    view = members.let_in(call.var, names, call.screen)
    call.say(f"{', '.join(names)} took over a share of region {view.region}")
    call.finish(view)


def replace(call: Invocation, typed: Sequence[str], *, wait: bool) -> None:
    """Implement ``stele replace`` for lost hosts, given as a2 or a2=10.0.0.9."""
    replaced: list[str] = []
    for one in typed:
        place = read_place(one if "=" in one else f"{one}=[{named(call.var, [one])[0].host}]")
        with call.var.changing():
            file, names = members.replace_host(call.var, place, call.screen)
        replaced += names
        _show_steps(call, file, place.host)
    rest = f"`stele status` shows when {', '.join(replaced)} is ready"
    if wait:
        wait_elsewhere(named(call.var, replaced), rest, call.screen)
        call.say(f"{', '.join(replaced)} rebuilt and ready")
    else:
        call.say(rest)


def renew(
    call: Invocation,
    nodes: SomeNodesArgument = None,
    name: NamesOption = None,
    region: Annotated[str | None, typer.Option(help="Renew only this region's nodes.")] = None,
) -> None:
    """Rotate the nodes' TLS certificates without a restart.

    Works even if they have expired. Without NODE, renews all nodes and this operator file. --name
    replaces the previous extra names. Exit code 1: a node could not be reached.
    """
    own = ClusterFiles(call.var)
    if nodes and name:
        raise UsageError("--name applies to all nodes. Omit the NODE arguments.")
    if nodes and region:
        raise UsageError("--region cannot be combined with NODE arguments. Omit one of them.")
    if region and region not in (regions := call.var.settings().region_names):
        raise UsageError(f"there is no region {region}. Choose one of {', '.join(regions)}.")
    names = None if name is None else read_names(name)
    if not nodes:
        own.renew_operator()
        call.say(f"{call.var.cluster_file} has a new certificate")
    settings = admin.opened(call.var.cluster_file, allow_expired=True)
    members.catch_up(call.var, settings.node, call.screen)
    every = settings.region_nodes(region) if region else settings.node
    chosen = named(call.var, nodes) if nodes else every
    silent = []
    for node, credentials in own.renew(chosen, names).items():
        new = {"certificate": credentials.certificate, "key": credentials.key}
        renew_it = admin.post("/admin/certificate", dict[str, Any], new)
        try:
            renew_it(node_named(settings, node), admin.TIMEOUT_S)
        except (Declined, NoAnswer) as error:
            silent.append(node)
            again = f"retry with `stele renew {node}`, or copy the new node file to its host"
            call.say(f"{node} still has its old certificate: {error}; {again}")
        else:
            call.say(f"{node} uses a new certificate")
    renewed = [one.id for one in chosen if one.id not in silent]
    call.finish({"renewed": renewed, "silent": silent}, exit_code=bool(silent))


def new_operator(call: Invocation, name: OperatorArgument) -> None:
    """Create an operator file for another person."""
    path = ClusterFiles(call.var).new_operator(name)
    status = VarDirectory(path).command("stele status")
    said = f"{path} gives {name} operator access; try it with {status}"
    call.finish({"file": str(path), "name": name}, said)


def revoke_operator(call: Invocation, name: OperatorArgument) -> None:
    """Revoke all operator files issued under a name so far."""
    found = _asked(call, admin.revoke(name_of_operator(name)))
    call.finish(found, f"the files of operator {name} are now revoked")


def run(
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="Node file from `stele cluster new`, or the directory of a local cluster.",
        ),
    ],
    directory: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Data directory; created if it does not exist."),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(metavar="TOML", help="Settings to merge into FILE before starting."),
    ] = None,
) -> None:
    """Run this host's nodes in the foreground."""
    if VarDirectory(file).has_cluster() and file.is_dir():
        if directory or config:
            raise UsageError(
                f"{file} is a local cluster with its own data and settings. Omit --directory and "
                "--config."
            )
        raise typer.Exit(launch.run(VarDirectory(file), console()))
    if directory is None:
        raise UsageError("no data directory given. Pass --directory DIR.")
    raise typer.Exit(run_host(file, directory, config))


def unit(
    call: Result,
    file: Annotated[
        Path, typer.Argument(metavar="[FILE]", help="Path of the node file on the host.")
    ] = DEFAULT_FILE,
) -> None:
    """Print a systemd unit that runs the nodes of this host.

    If the data directory is a mount point now, the service requires that mount at every start.
    """
    if not file.is_absolute() or file.parent.name != DEFAULT_FILE.parent.name:
        raise UsageError(
            f"{file} must be an absolute path in a directory named stele, such as {DEFAULT_FILE}, "
            "because the service takes ownership of that directory."
        )
    disks = [path for path in (DATA, *sorted(DATA.glob("*"))) if path.is_mount()]
    text = unit_text(str(Path(sys.executable).with_name("stele")), file, disks)
    call.write({"unit": text}, text)


def unit_text(program: str, file: Path = DEFAULT_FILE, mounted: Sequence[Path] = ()) -> str:
    """Return the systemd unit. The service will not start without the ``mounted`` disks."""
    names = {
        _PROGRAM: program,
        str(DEFAULT_FILE): str(file),
        str(DEFAULT_FILE.parent): str(file.parent),
    }
    text = re.sub("|".join(names), lambda name: names[name[0]], _UNIT.read_text(encoding="utf-8"))
    checks = "".join(f"ExecStartPre=+mountpoint {disk}\n" for disk in mounted)
    if checks:
        checks = f"# Without its data disk, a node would be rebuilt on the system disk.\n{checks}"
    return re.sub("(?m)^ExecStartPre=.*\n", lambda line: line[0] + checks, text)


def new_token(
    call: Invocation,
    name: TokenArgument,
    allow: Annotated[
        str,
        typer.Option(
            help="Comma-separated scopes: create, read, delete, operate, metrics.", metavar="LIST"
        ),
    ] = "create,read,delete",
    tenant: Annotated[str, typer.Option(help="Tenant whose documents the token can access.")] = "",
    days: Annotated[float, typer.Option(help="Days until the token expires (at most 400).")] = 90,
) -> None:
    """Issue a token and print it. It cannot be shown again."""
    try:
        scopes = [Scope(one.strip()) for one in allow.split(",")]
    except ValueError as error:
        raise UsageError(f"--allow {allow}: {error}. The scopes are {', '.join(Scope)}.") from None
    if days <= 0:
        raise UsageError(f"--days {days:g} must be positive, such as --days 90.")
    made = _asked(call, admin.new_token(name, scopes, tenant, days))
    if not call.is_json:
        of = f" for tenant {tenant}" if tenant else ""
        note(f"{name} may {', '.join(scopes)}{of} until {made.expires_at}")
    call.write(made, made.token)


def list_tokens(call: Invocation) -> None:
    """List issued tokens, revocations and tenant quotas.

    The tokens themselves are not stored. Tokens issued by nodes of earlier releases are not listed.
    """
    _finish(call, _asked(call, admin.access))


def revoke_token(call: Invocation, name: TokenArgument) -> None:
    """Revoke all tokens issued under a name so far, on every node."""
    found = _asked(call, admin.revoke(name))
    said = f"the tokens of {name} are now revoked; the name can be used for a new token"
    call.finish(found, said)


def limit_tenant(
    call: Invocation,
    tenant: Annotated[
        str,
        typer.Argument(metavar="TENANT", help="Tenant name, or _default for the default tenant."),
    ],
    requests_per_s: Annotated[
        float, typer.Option(min=0, help="Request rate limit per node (0 = unlimited).")
    ] = 0,
    bytes_per_s: Annotated[
        float,
        typer.Option(min=0, help="Limit on document bytes per second and node (0 = unlimited)."),
    ] = 0,
) -> None:
    """Set a tenant's rate limits. Requests over a limit get 429."""
    quota = Quota(requests_per_s, bytes_per_s)
    _finish(call, _asked(call, admin.limit(tenant, quota)))


def _asked(call: Invocation, ask: Ask[_Answer]) -> _Answer:
    """Send a request about tokens or tenants. Raises UsageError if the cluster is not secure."""
    settings = call.settings
    if not settings.secure:
        raise UsageError(
            f"{call.var.root} is not a secure cluster, so it has no tokens or tenants. Create a "
            "secure cluster with `stele cluster new`."
        )
    return first_answer(settings.node, ask)


def _finish(call: Invocation, found: AccessView) -> None:
    """Print the issued tokens, revocations and quotas."""
    issued = [
        (
            *(one.name, ", ".join(one.allow), one.tenant or "-"),
            *(one.issued_at[:10], one.expires_at[:10]),
        )
        for one in found.issued
    ]
    revoked = [(one.name, one.until) for one in found.revoked]
    quotas = [
        (tenant, *(f"{one:,.0f}" if one else "-" for one in astuple(quota)))
        for tenant, quota in found.quotas.items()
    ]
    shown: list[Shown] = []
    if issued:
        shown += [FittingTable(("token", "scopes", "tenant", "issued", "expires"), issued), ""]
    none = "no token is revoked"
    shown.append(FittingTable(("revoked", "tokens issued until"), revoked) if revoked else none)
    if quotas:
        numbers = ("requests/s", "bytes/s")
        shown += ["", FittingTable(("tenant", *numbers), quotas, numbers)]
    call.finish(found, *shown)
