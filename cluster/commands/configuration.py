"""``stele config check`` validates a file, and ``stele edge`` configures a load balancer."""

from pathlib import Path
from typing import Annotated, Final, Literal

import typer
from msgspec.structs import replace

from cluster.admin.cluster import Cluster, ClusterDenied, ClusterUnreachable
from cluster.admin.settings import fetch_settings
from cluster.commands.options import Invocation, Reporter, parse_address
from cluster.commands.privileges import Privilege, needs
from cluster.commands.settings import parse_value
from cluster.edge.envoy import envoy_configuration
from cluster.edge.haproxy import haproxy_configuration
from cluster.edge.policy import LoadBalancerTlsFiles
from cluster.errors import EXIT_USAGE, CommandError, UsageError
from cluster.planner import plan_cluster
from cluster.terminal import print_json, print_stderr
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.overrides import (
    require_settable,
    require_within_limits,
    values_by_key,
    with_values,
)
from kvnode.config.tomlfile import parse_toml, read_text
from kvnode.errors import ConfigError
from kvnode.topology.ranges import describe_range_problem
from kvnode.topology.settings import ClusterSettings
from kvnode.views.formatting import format_count

_PLACEHOLDER_CLUSTER_ID: Final = "0" * 32
#: A settings file is validated by planning a dummy cluster with this many nodes, which is enough
#: for the largest replication factor.
_DUMMY_CLUSTER_NODE_COUNT: Final = 9
#: The statistics port if the cluster file sets none. Envoy's own examples use it.
_DEFAULT_LOAD_BALANCER_STATS_PORT: Final = 9901


ClusterFileOption = Annotated[
    Path | None,
    typer.Option(
        help="Cluster file to read (default: the one in the cluster directory).", metavar="FILE"
    ),
]
CACertificateOption = Annotated[
    str,
    typer.Option(
        "--ca", help="The cluster's CA certificate (secure clusters only).", metavar="FILE"
    ),
]


def check_config(
    call: Reporter,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="TOML file to check.")],
) -> None:
    """Validate a cluster file (cluster.toml), or a settings file for `stele up --config`.

    Reports the first invalid setting, with its value and the allowed values. Exits with code 2 if
    the file is invalid.
    """
    try:
        if not {"cluster_id", "node"} & parse_toml(read_text(file), file).keys():
            settings = plan_cluster(
                cluster_id=_PLACEHOLDER_CLUSTER_ID,
                nodes=_DUMMY_CLUSTER_NODE_COUNT,
                regions=1,
                port_base=1,
                config=file,
            )
            description = "settings for a new cluster, to be passed with --config"
        else:
            settings = read_cluster_file(file)
            require_within_limits(settings, file)
            description = f"a cluster of {format_count(len(settings.node), 'node')}"
    except (UsageError, ConfigError) as error:
        if not call.is_json:
            raise
        result = {"file": str(file), "sound": False, "reason": str(error)}
        call.print_final_result(result, exit_code=EXIT_USAGE)
    else:
        for key, value in values_by_key(settings).items():
            if problem := describe_range_problem(key, value):
                print_stderr(f"stele: warning: {problem}; check its unit.")
        call.print_final_result(
            {"file": str(file), "sound": True}, f"{file} is valid: {description}."
        )


def fetch_settings_or_warn(cluster: Cluster) -> ClusterSettings:
    """Return the cluster's nodes and settings, or the file's if no node reports them.

    A load balancer or Prometheus may be set up before the first node starts.
    """
    try:
        return fetch_settings(cluster)
    except ClusterDenied:
        raise
    except ClusterUnreachable:
        print_stderr(
            f"No node responds, so this is based only on {cluster.var.cluster_file}. It ignores "
            "nodes that have joined since, and any values of `stele config set`."
        )
        return cluster.file


_ForOption = Annotated[
    Literal["envoy", "haproxy"], typer.Option("--for", help="Load balancer to configure.")
]
_ListenOption = Annotated[
    str,
    typer.Option(
        help="Address for the load balancer to listen on (default: from the [edge] section "
        "of the cluster file).",
        metavar="HOST:PORT",
    ),
]
_CertificateOption = Annotated[
    str,
    typer.Option(
        help="TLS certificate to present to clients (secure clusters only).", metavar="FILE"
    ),
]
_KeyOption = Annotated[
    str,
    typer.Option(
        help="Private key for --certificate, unless that file already contains it.",
        metavar="FILE",
    ),
]
_SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        help="Assume a value that you are about to set with `stele config set`.",
        metavar="KEY=VALUE",
    ),
]


@needs(Privilege.ROOT)
def configure_edge(
    call: Invocation,
    balancer: _ForOption = "envoy",
    file: ClusterFileOption = None,
    listen: _ListenOption = "",
    ca: CACertificateOption = "ca.crt",
    certificate: _CertificateOption = "",
    key: _KeyOption = "",
    planned: _SetOption = None,
) -> None:
    """Print a load balancer configuration for this cluster.

    For Envoy, the output is always JSON. For HAProxy it is the text of haproxy.cfg, or with -o
    json, a JSON object that contains that text. Without --file, the members and the settings are
    fetched from the nodes.
    """
    settings = read_cluster_file(file) if file else fetch_settings_or_warn(call.cluster)
    values: dict[str, object] = {}
    for name, _, written in (assignment.partition("=") for assignment in planned or ()):
        require_settable(name, value := parse_value(name, written))
        if values.setdefault(name, value) != value:
            raise UsageError(f"--set has two values for {name}. Pass only one of them.")
    settings = with_values(settings, values)
    if listen:
        host, port = parse_address(listen, "--listen")
        statistics = settings.edge.admin_port or _DEFAULT_LOAD_BALANCER_STATS_PORT
        edge = replace(settings.edge, host=host, port=port, admin_port=statistics)
        settings = replace(settings, edge=edge)
    if not settings.edge.port:
        raise CommandError(
            "the cluster file has edge.port = 0, so the load balancer has no address. Set the port "
            "there, or pass --listen 0.0.0.0:8080."
        )
    secure = None
    if settings.secure:
        if not certificate:
            certificate, key = settings.tls.certificate, settings.tls.key
        if not certificate:
            raise UsageError(
                "the load balancer of a secure cluster needs a TLS certificate for clients. Pass "
                "--certificate and --key."
            )
        secure = LoadBalancerTlsFiles(ca, certificate, key or certificate)
    if balancer == "envoy":
        print_json(envoy_configuration(settings, secure=secure))
        return
    if secure:
        key_path = str(Path(certificate).with_suffix(".key"))
        if secure.key not in (certificate, key_path):
            raise UsageError(
                f"HAProxy expects the key in {key_path}, next to the certificate. Copy the "
                "private key there, and pass that path as --key."
            )
    text = haproxy_configuration(settings, secure)
    call.write({"configuration": text}, text)
