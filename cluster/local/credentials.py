"""Creates and updates the credentials of a secure local cluster.

They are in a directory like that of a cluster on several hosts (``cluster.secure.files``), in which
each node counts as a host.

Rules
-----
1. cluster.toml stays the only file that an operator edits. Each start copies its settings into the
   node files, from which the nodes run.
2. Certificates are issued once, so applications keep trusting the cluster. The load balancer gets a
   new one at each start, because ``stele renew`` does not reach it.
"""

import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from cluster.admin import api
from cluster.admin.cluster import Cluster
from cluster.deployment.operator_file import CA_KEY_FILE
from cluster.directory import ClusterDirectory
from cluster.local import processes
from cluster.secure.ca_key import CaKeyFile
from cluster.secure.files import (
    CA_CERTIFICATE_FILE,
    ClusterFiles,
    create_cluster_directory,
    read_cluster_id_and_secret,
)
from cluster.secure.plan import Host
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.config.secret import ClusterIdentity
from kvnode.config.writing import write_credentials_file
from kvnode.runtime.paths import exists
from kvnode.storage.disk import replace_file, sync_directory
from kvnode.topology.settings import LOAD_BALANCER_NAME, ClusterSettings, NodeSettings, TlsSettings
from kvnode.views import routes

if TYPE_CHECKING:
    from cluster.edge.policy import LoadBalancerTlsFiles

EXAMPLE_TOKEN_NAME: Final = "local"  # noqa: S105 (only its name)


def save_inherited_keys(var: ClusterDirectory, identity: ClusterIdentity) -> None:
    """Save a rotated signing secret for a new cluster, which may be secured only later."""
    if identity.generation:
        CaKeyFile.generate(identity, var.credentials.root.name).write(var.inherited_ca_key_file)


def create_if_missing(var: ClusterDirectory, saved: CaKeyFile | None = None) -> bool:
    """Create the credentials if the cluster file requires them. Returns whether they are new.

    Args:
        saved: The CA to use instead of a new one.
    """
    settings = read_cluster_file(var.cluster_file)
    if not settings.secure or exists(var.credentials.root):
        return False
    hosts = [Host(node.id, (node,)) for node in settings.node]
    keys = saved or CaKeyFile.generate(read_cluster_id_and_secret(var), var.credentials.root.name)
    create_cluster_directory(var.credentials.root, settings, hosts, keys.secret, signing=keys)
    sync_directory(var.root)
    return True


def update_node_files(var: ClusterDirectory, names: Iterable[str]) -> None:
    """Copy the cluster file's settings into the operator's file and those of the named nodes."""
    settings, files, names = _settings_with_absolute_paths(var), ClusterFiles(var), set(names)
    for node in settings.node:
        if node.id in names and not exists(var.node_file(node.id)):
            files.write_node_file(settings, Host(node.id, (node,)))
    for path in (*map(var.node_file, names), var.credentials.cluster_file):
        bundle = read_trust_bundle(path)
        assert bundle is not None
        write_credentials_file(path, settings, bundle)


def issue_example_token(cluster: Cluster) -> str:
    """Issue the token for the example requests that ``stele up`` and ``stele serve`` print."""
    from kvnode.security.tokens import TOKEN_LIFETIME_DEFAULT_DAYS, Scope  # noqa: PLC0415 (slow to import)

    scopes = [Scope.CREATE, Scope.READ, Scope.DELETE]
    request = routes.new_token_request(EXAMPLE_TOKEN_NAME, scopes, "", TOKEN_LIFETIME_DEFAULT_DAYS)
    return cluster.send_to_any(request).token


def renewal_options(var: ClusterDirectory, node: NodeSettings) -> list[str]:
    """Return the options with which a node renews the certificates, if the CA's key is here."""
    file = api.operator_file_of(node)
    if file is None or not exists(var.credentials.root / CA_KEY_FILE):
        return []
    command = processes.python_command("cluster", f"--cluster={var.root.absolute()}", "renew")
    command.append("--if-due")
    return [f"--renew-with={shlex.join(command)}", f"--renew-by={file.expires_at_s:.0f}"]


def authority_file(var: ClusterDirectory) -> Path:
    return var.credentials.root / CA_CERTIFICATE_FILE


def prepare_load_balancer_files(var: ClusterDirectory) -> LoadBalancerTlsFiles:
    """Return the load balancer's TLS files. It presents the certificate in [tls], if one is set."""
    from cluster.edge.policy import LoadBalancerTlsFiles  # noqa: PLC0415 (slow to import)

    settings, trusted = _settings_with_absolute_paths(var), ClusterFiles(var).operator_bundle()
    # Envoy reads a file again only if its path changes, so a rotation changes the names.
    stem = var.credentials.root.resolve() / LOAD_BALANCER_NAME
    authority = f"{stem}-{trusted.stage.number}.crt"
    replace_file(Path(authority), trusted.authority)
    if settings.tls.certificate:
        return LoadBalancerTlsFiles(authority, settings.tls.certificate, settings.tls.key)
    signing = ClusterFiles(var).read_ca_key_file()
    issued = signing.issue_service_credentials(settings, LOAD_BALANCER_NAME, settings.edge.host)
    path = Path(f"{stem}-{signing.stage.presented_generation}.pem")
    replace_file(path, issued.certificate + issued.key, private=True)
    return LoadBalancerTlsFiles(authority, str(path), str(path))


def _settings_with_absolute_paths(var: ClusterDirectory) -> ClusterSettings:
    """Paths are relative to the file that has them, and the node files are in another directory."""
    settings = read_cluster_file(var.cluster_file)
    certificate, key, node_keys = (
        path and str(var.root.resolve() / path)
        for path in (settings.tls.certificate, settings.tls.key, settings.storage.node_keys)
    )
    return replace(
        settings,
        tls=TlsSettings(certificate=certificate, key=key),
        storage=replace(settings.storage, node_keys=node_keys),
    )
