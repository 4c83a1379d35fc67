"""Commands for planning and configuration.

``capacity`` sizes a cluster, ``config`` validates a cluster file, ``edge`` configures Envoy or
HAProxy, and ``prometheus`` configures Prometheus.
"""

import json
import time
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import typer
from msgspec.structs import replace

from cluster import sizing
from cluster.backup.reading import open_backup
from cluster.commands.options import Invocation, Result, address_of, note, print_json
from cluster.commands.tables import FittingTable
from cluster.config.tomlfile import parsed, read_text
from cluster.config.topology import plan_cluster, read_cluster_file
from cluster.edge.envoy import envoy_configuration
from cluster.edge.haproxy import haproxy_configuration
from cluster.edge.policy import SecureEdge
from cluster.errors import EXIT_DEGRADED, EXIT_USAGE, CommandError, UsageError
from docservice.client.wire import CONTENT_BYTES_MAX
from kvnode.security.identity import ANY_NODE
from kvnode.topology.settings import NODES_MAX, REGIONS_MAX, ClusterSettings, host_and_port

_GB: Final = 1e9
_ANY_CLUSTER_ID: Final = "0" * 32
#: Enough nodes for the largest replication factor.
_ENOUGH_NODES: Final = 9
#: The statistics port if the cluster file sets none. Envoy's own examples use it.
_STATISTICS_PORT: Final = 9901
_BACKUP_METRIC: Final = "stele_backup_complete_timestamp_seconds"
_PROMETHEUS: Final = """\
# Prometheus over a Stele cluster. Beside it: rules.yml, and targets.json from
# `stele prometheus targets`. A look each second shows a fault within five, and costs a node about
# 3 ms of CPU; 15s is enough for most.
global:
  scrape_interval: 1s
  scrape_timeout: 900ms
  evaluation_interval: 1s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: stele
    # Labels: node, node_region, zone. `region` is left to metrics that are about one.
    file_sd_configs:
      - files: [targets.json]
        refresh_interval: 5s
"""


FileOption = Annotated[
    Path | None,
    typer.Option(help="Read this cluster file instead of the cluster directory's.", metavar="FILE"),
]
AuthorityOption = Annotated[
    str,
    typer.Option(
        "--ca", help="The cluster's CA certificate (secure clusters only).", metavar="FILE"
    ),
]


def capacity(
    call: Result,
    reads: Annotated[float, typer.Option(min=0, help="Reads per second, summed over all regions.")],
    writes: Annotated[
        float, typer.Option(min=0, help="Writes per second, summed over all regions.")
    ],
    documents: Annotated[
        float, typer.Option(min=0, help="Number of stored documents, such as 50e9.")
    ],
    regions: Annotated[int, typer.Option(min=1, max=REGIONS_MAX, help="Number of regions.")] = 1,
    copies: Annotated[
        int, typer.Option(min=1, max=9, help="Replication factor in each region.")
    ] = 3,
    size: Annotated[
        int, typer.Option(min=1, max=CONTENT_BYTES_MAX, help="Average document size in bytes.")
    ] = 1024,
) -> None:
    """Estimate how many nodes a workload needs, and which resource limits them.

    The estimate is based on measurements on one machine; see docs/capacity.md.
    """
    found = sizing.plan(sizing.Demand(reads, writes, documents, regions, copies, size))
    use, shares, nodes = found.use, found.use.shares, found.clusters * found.nodes * regions
    value = {
        "clusters": found.clusters,
        "regions": regions,
        "nodes_in_region": found.nodes,
        "nodes": nodes,
        "node": use._asdict(),
        "of_bound": shares,
    }

    hosts = (
        ("cores", use.cores, "CPU"),
        ("memory, GB", use.memory_bytes / _GB, ""),
        ("disk, GB", use.disk_bytes / _GB, "disk"),
        ("network, GB/s", use.network_bytes / _GB, "network"),
    )

    def total(amount: float) -> str:
        return f"{amount:,.0f}" if amount >= 100 else f"{amount:,.1f}"

    rows = [
        ("nodes", "", f"{nodes:,}", ""),
        *(
            (what, f"{used:,.3g}", total(used * nodes), f"{shares[its]:.0%}" if its else "")
            for what, used, its in hosts
        ),
        ("hours to rebuild", f"{use.rebuild_s / 3600:,.1f}", "", f"{shares['rebuilding']:.0%}"),
    ]
    numbers = ("per node", "total", "of limit")
    each = f"{regions} x {found.nodes} nodes" if regions > 1 else f"{found.nodes} nodes"
    enough = f"One cluster of {each} is enough."
    if found.clusters > 1:
        enough = (
            f"This workload needs {found.clusters:,} clusters of {each}, because a cluster has at "
            f"most {NODES_MAX:,} nodes. The application must shard its documents across them."
        )
    first, share = next(iter(shares.items()))
    call.finish(
        value,
        FittingTable(("", *numbers), rows, numbers),
        f"{enough} The limiting resource is {first}, at {share:.0%} of its limit. Replacing a lost "
        f"node transfers {use.disk_bytes / _GB:,.3g} GB.",
    )


def check_config(
    call: Result, file: Annotated[Path, typer.Argument(metavar="FILE", help="TOML file to check.")]
) -> None:
    """Validate a cluster file, or a settings file for --config.

    Reports the first error with its key, the allowed values and the actual value. Exit code 2: the
    file is invalid.
    """
    try:
        if not {"cluster_id", "node"} & parsed(read_text(file), file).keys():
            plan_cluster(
                cluster_id=_ANY_CLUSTER_ID, nodes=_ENOUGH_NODES, regions=1, port_base=1, config=file
            )
            said = "settings for a new cluster, to be passed with --config"
        else:
            said = f"a cluster of {len(read_cluster_file(file).node)} nodes"
    except UsageError as error:
        if not call.is_json:
            raise
        refused = {"file": str(file), "sound": False, "reason": str(error)}
        call.finish(refused, exit_code=EXIT_USAGE)
    else:
        call.finish({"file": str(file), "sound": True}, f"{file} is valid: {said}.")


def configure_edge(
    call: Invocation,
    balancer: Annotated[
        Literal["envoy", "haproxy"], typer.Option("--for", help="Load balancer to configure.")
    ] = "envoy",
    file: FileOption = None,
    listen: Annotated[
        str,
        typer.Option(
            help="Address to listen on (default: from [edge] in the cluster file).",
            metavar="HOST:PORT",
        ),
    ] = "",
    ca: AuthorityOption = "ca.crt",
    certificate: Annotated[
        str,
        typer.Option(
            help="TLS certificate to present to clients (secure clusters only).", metavar="FILE"
        ),
    ] = "",
    key: Annotated[
        str,
        typer.Option(
            help="Private key of --certificate, if it is in a separate file.", metavar="FILE"
        ),
    ] = "",
) -> None:
    """Print a load balancer configuration for this cluster.

    Envoy's configuration is always JSON. With -o json, HAProxy's is wrapped in a JSON object.
    """
    settings = read_cluster_file(file) if file else call.settings
    if listen:
        host, port = address_of(listen, "--listen")
        statistics = settings.edge.admin_port or _STATISTICS_PORT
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
        secure = SecureEdge(ca, certificate, key or certificate)
    if balancer == "envoy":
        print_json(envoy_configuration(settings, secure=secure))
        return
    if secure:
        beside = str(Path(certificate).with_suffix(".key"))
        if secure.key not in (certificate, beside):
            raise UsageError(
                f"HAProxy expects the key in {beside}. Copy it there, and pass that path as --key."
            )
    text = haproxy_configuration(settings, secure)
    call.write({"configuration": text}, text)


def list_targets(call: Invocation, file: FileOption = None) -> None:
    """Print the nodes as Prometheus scrape targets (JSON for file_sd_configs)."""
    print_json(prometheus_targets(read_cluster_file(file) if file else call.settings))


def prometheus_targets(settings: ClusterSettings) -> list[dict[str, Any]]:
    """Return the operations ports of all nodes in the format of ``file_sd_configs``.

    Metrics use the label ``region`` for remote regions, so a node's own region is ``node_region``.
    """
    return [
        {
            "targets": [host_and_port(node.host, node.ops_port)],
            "labels": {"node": node.id, "node_region": node.region, "zone": node.zone},
        }
        for node in settings.node
    ]


def configure_prometheus(
    call: Invocation,
    file: FileOption = None,
    ca: AuthorityOption = "ca.crt",
    token: Annotated[
        Path,
        typer.Option(
            help="File with a token that has the metrics scope (secure clusters only).",
            metavar="FILE",
        ),
    ] = Path("prometheus.token"),
) -> None:
    """Print prometheus.yml for this cluster.

    It reads the scrape targets from targets.json in the same directory.
    """
    settings = read_cluster_file(file) if file else call.settings
    text = prometheus_configuration(settings, ca, str(token))
    call.write({"configuration": text}, text)


def prometheus_configuration(settings: ClusterSettings, authority: str, token: str) -> str:
    """Return prometheus.yml for a cluster.

    ``authority`` and ``token`` are the paths of a secure cluster's CA certificate and token.
    """
    if not settings.secure:
        return _PROMETHEUS
    lines = [
        "scheme: https",
        "tls_config:",
        f"  ca_file: {json.dumps(authority)}",
        "  # A name that is in the certificate of each node.",
        f"  server_name: {ANY_NODE}",
    ]
    if not settings.auth.metrics_open:
        lines += ["authorization:", f"  credentials_file: {json.dumps(token)}"]
    return _PROMETHEUS + "".join(f"    {line}\n" for line in lines)


def show_backup_age(
    call: Result,
    backup: Annotated[str, typer.Argument(metavar="BACKUP", help="Directory or s3:// URL.")],
    max_age_h: Annotated[
        float | None,
        typer.Option(
            "--max-age", metavar="HOURS", help="Exit with code 1 if the backup is older than this."
        ),
    ] = None,
) -> None:
    """Print a backup's timestamp for node_exporter's textfile collector."""
    found = open_backup(backup)
    backup, complete_to_s = str(found.storage), found.manifest.complete_to_ms / 1000
    label = backup.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
    call.write(
        {"backup": backup, "complete_timestamp_seconds": complete_to_s},
        f"# HELP {_BACKUP_METRIC} The backup has every write acknowledged before this time.\n"
        f"# TYPE {_BACKUP_METRIC} gauge\n"
        f'{_BACKUP_METRIC}{{backup="{label}"}} {complete_to_s}',
    )
    age_h = (time.time() - complete_to_s) / 3600
    if max_age_h is not None and age_h > max_age_h:
        age = f"the last complete backup in {backup} is {age_h:,.0f} hours old"
        note(f"stele: {age if complete_to_s else f'there is no complete backup in {backup} yet'}.")
        raise typer.Exit(EXIT_DEGRADED)
