"""``stele prometheus``: prints scrape targets, a configuration, and a backup's age."""

import json
import time
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from cluster.backup.format.reading import open_backup
from cluster.commands.configuration import (
    CACertificateOption,
    ClusterFileOption,
    fetch_settings_or_warn,
)
from cluster.commands.options import Invocation, Reporter
from cluster.commands.privileges import Privilege, needs
from cluster.errors import EXIT_DEGRADED
from cluster.terminal import print_json, print_stderr
from kvnode.config.clusterfile import read_cluster_file
from kvnode.security.identity import SHARED_NODE_DNS_NAME
from kvnode.topology.settings import ClusterSettings, host_and_port
from kvnode.views.formatting import format_count

_LAST_BACKUP_TIME_METRIC: Final = "stele_backup_complete_timestamp_seconds"
#: The label has only the start of the cluster's id. The full id lets a reader test guesses of keys.
_CLUSTER_LABEL_LENGTH: Final = 8
_BASE_CONFIGURATION: Final = """\
# Prometheus configuration for a Stele cluster. Put rules.yml in the same directory, and create
# targets.json there with `stele prometheus targets`. Scraping every second detects a fault within
# five seconds, and costs a node about 3 ms of CPU time per scrape. 15s suits most clusters.
global:
  scrape_interval: 1s
  scrape_timeout: 900ms
  evaluation_interval: 1s

rule_files:
  - rules.yml

scrape_configs:
  - job_name: stele
    # Target labels: stele_cluster, node, node_region and zone. Metrics use `region` for the region
    # that they describe.
    file_sd_configs:
      - files: [targets.json]
        refresh_interval: 5s
"""


@needs(Privilege.ROOT)
def list_targets(call: Invocation, file: ClusterFileOption = None) -> None:
    """Print the nodes as Prometheus scrape targets (JSON for file_sd_configs)."""
    settings = read_cluster_file(file) if file else fetch_settings_or_warn(call.cluster)
    print_json(prometheus_targets(settings))


def prometheus_targets(settings: ClusterSettings) -> list[dict[str, Any]]:
    """Return all nodes as Prometheus scrape targets, in the format of ``file_sd_configs``.

    A node's own region is in the label ``node_region``, because replication metrics already use the
    label ``region`` for the remote region.
    """
    return [
        {
            "targets": [host_and_port(node.host, node.ops_port)],
            "labels": {
                "stele_cluster": settings.cluster_id[:_CLUSTER_LABEL_LENGTH],
                "node": node.id,
                "node_region": node.region,
                "zone": node.zone,
            },
        }
        for node in settings.node
    ]


@needs(Privilege.ROOT)
def configure_prometheus(
    call: Invocation,
    file: ClusterFileOption = None,
    ca: CACertificateOption = "ca.crt",
    token: Annotated[
        Path,
        typer.Option(
            help="File from which Prometheus reads its access token (secure clusters only). The "
            "token needs the scope `metrics`.",
            metavar="FILE",
        ),
    ] = Path("prometheus.token"),
) -> None:
    """Print a prometheus.yml for this cluster.

    The configuration expects the output of `stele prometheus targets` in a file targets.json in the
    same directory.
    """
    settings = read_cluster_file(file) if file else call.cluster.file
    text = prometheus_configuration(settings, ca, str(token))
    call.write({"configuration": text}, text)


def prometheus_configuration(settings: ClusterSettings, authority: str, token: str) -> str:
    """Return prometheus.yml for a cluster.

    ``authority`` and ``token`` are the paths of a secure cluster's CA certificate and token.
    """
    if not settings.secure:
        return _BASE_CONFIGURATION
    lines = [
        "scheme: https",
        "tls_config:",
        f"  ca_file: {json.dumps(authority)}",
        "  # A name that is in the certificate of each node.",
        f"  server_name: {SHARED_NODE_DNS_NAME}",
    ]
    if not settings.auth.metrics_open:
        lines += ["authorization:", f"  credentials_file: {json.dumps(token)}"]
    return _BASE_CONFIGURATION + "".join(f"    {line}\n" for line in lines)


def show_backup_age(
    call: Reporter,
    backup: Annotated[str, typer.Argument(metavar="BACKUP", help="Directory or s3:// URL.")],
    max_age_h: Annotated[
        float | None,
        typer.Option(
            "--max-age",
            metavar="HOURS",
            help="Exit with code 1 if the backup is older than this many hours.",
        ),
    ] = None,
) -> None:
    """Print the time of the last complete backup as a Prometheus metric.

    The output is meant for the textfile collector of node_exporter.
    """
    opened_backup = open_backup(backup)
    backup, complete_to_s = str(opened_backup.storage), opened_backup.manifest.complete_to_ms / 1000
    label = backup.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
    call.write(
        {"backup": backup, "complete_timestamp_seconds": complete_to_s},
        f"# HELP {_LAST_BACKUP_TIME_METRIC} "
        "The backup has every write acknowledged before this time.\n"
        f"# TYPE {_LAST_BACKUP_TIME_METRIC} gauge\n"
        f'{_LAST_BACKUP_TIME_METRIC}{{backup="{label}"}} {complete_to_s}',
    )
    age_h = (time.time() - complete_to_s) / 3600
    if max_age_h is not None and age_h > max_age_h:
        age = f"the last complete backup in {backup} is {format_count(round(age_h), 'hour')} old"
        print_stderr(
            f"stele: {age if complete_to_s else f'there is no complete backup in {backup} yet'}."
        )
        raise typer.Exit(EXIT_DEGRADED)
