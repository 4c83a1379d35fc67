"""Manages the directory with a secure cluster's files, and issues their certificates.

    ca.key            the CA's key and the cluster's secrets; needed to add nodes, and to renew or
                      rotate certificates
    backup.key        encrypts and decrypts backups (``cluster.keys.key_file``)
    recovery.key      backup.key with the cluster secret (``cluster.keys.recovery_key``)
    ca.crt            the CA certificate, with which applications verify the cluster
    operator.stele    gives an operator access from any machine
    NAME.stele        everything that a host needs to run its nodes
    operator-*.stele  the operator files of other people

Rules
-----
1. The directory is created atomically, with all its files.
2. A change of nodes or settings is written to every file, preserving each host's own overrides.
   Running hosts do not need the updated files, because nodes learn addresses by gossip. If settings
   are changed on the hosts, they are copied back into these files
   (``members.sync_config_files_from_nodes``).
3. Files of other clusters in the same directory are left alone.
4. Shared host names, such as a load balancer's, are recorded only in the node certificates. A new
   certificate therefore inherits every name that appears in all existing node certificates.
5. A node file that is issued again keeps its host's ``storage.node_keys`` and ``log.access``, even
   if no other host has them. The node would otherwise fail to start, or silently stop logging.
"""

import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

from msgspec.structs import replace

from cluster.deployment.operator_file import CA_KEY_FILE, OperatorFile
from cluster.directory import OPERATOR_CREDENTIALS_FILE, ClusterDirectory
from cluster.errors import UsageError
from cluster.gitignore import create_ignore_file
from cluster.planner import reapply_host_overrides
from cluster.secure.ca_key import CaKeyFile
from cluster.secure.plan import Host
from kvnode.config.clusterfile import override_settings, read_cluster_file
from kvnode.config.nodefile import TrustBundle, read_raw_settings_and_credentials, read_trust_bundle
from kvnode.config.secret import ClusterIdentity, read_secret
from kvnode.config.writing import write_credentials_file
from kvnode.runtime.paths import exists, files_like
from kvnode.security.identity import (
    DEFAULT_OPERATOR_NAME,
    VALID_NAME_HELP_TEXT,
    TlsCredentials,
    is_valid_name,
    normalize_host,
)
from kvnode.storage.disk import replace_file
from kvnode.topology.settings import ClusterSettings, NodeSettings

# ``kvnode.security.authority`` takes longer to import than most commands take to run.
# ruff: noqa: PLC0415

CA_CERTIFICATE_FILE: Final = "ca.crt"
CREDENTIALS_FILE_SUFFIX: Final = ".stele"
_HOST_PATH_BY_TABLE: Final = {"storage": "node_keys", "log": "access"}


def read_cluster_id_and_secret(var: ClusterDirectory) -> ClusterIdentity:
    """Return the id and secrets of an existing cluster, so that a new one can reuse them."""
    settings = read_cluster_file(var.cluster_file)
    # A cluster file without TLS is its own ``credentials``, and has no CA beside it.
    if var.credentials.has_cluster() and (settings.secure or var.credentials != var):
        keys = _read_current_ca_key_file(var.credentials.cluster_file)
    elif exists(var.inherited_ca_key_file):
        keys = CaKeyFile.read(var.inherited_ca_key_file)
    else:
        return ClusterIdentity(settings.cluster_id, read_secret(var.secret_file).hex())
    return ClusterIdentity(settings.cluster_id, keys.secret, keys.generation, keys.signing_secret)


def _read_current_ca_key_file(operator_file: Path) -> CaKeyFile:
    path = operator_file.with_name(CA_KEY_FILE)
    if not exists(path):
        raise UsageError(
            f"{path} is missing, and is needed to sign certificates. Copy the key to that "
            "path, or run this command on the machine that has it."
        )
    keys, operator = CaKeyFile.read(path), read_trust_bundle(operator_file)
    if operator is not None and keys.stage.number < operator.stage.number:
        raise UsageError(
            f"{path} is obsolete: it has {keys.stage}, but the cluster has reached "
            f"{operator.stage}. Use the ca.key that the last rotation wrote."
        )
    return keys


def describe_unconfirmed_host(node: NodeSettings, own: TlsCredentials) -> str:
    """Return a message if a node's certificate was issued for another host, or else "".

    Addresses are gossiped, so the thief of a node file can change them. Certificates are not.
    """
    from kvnode.security.authority import certificate_hosts_in_order

    hosts = certificate_hosts_in_order(own.certificate)
    if normalize_host(node.host) in map(normalize_host, hosts):
        return ""
    return f"is registered at {node.host}, but its node file was issued for {hosts[0]}"


def create_cluster_directory(
    root: Path,
    settings: ClusterSettings,
    hosts: Sequence[Host],
    secret: str,
    names: Sequence[str] = (),
    signing: CaKeyFile | None = None,
    backup_key: str = "",
) -> list[Path]:
    """Create the directory of a new cluster, and return the files of its hosts.

    Args:
        names: Host names to add to every node's certificate, such as a load balancer's.
        signing: An existing certificate authority. By default a new one is generated.
        backup_key: The text of ``backup.key``, if the cluster gets one.
    """
    if exists(root):
        warning = ClusterDirectory(root).warn_of_backup_keys()
        raise UsageError(f"{root} already exists. Choose another name, or remove it.{warning}")
    root.parent.mkdir(parents=True, exist_ok=True)
    draft = Path(mkdtemp(prefix=f"{root.name}-", dir=root.parent))
    try:
        create_ignore_file(draft)
        signing = signing or CaKeyFile.generate(
            ClusterIdentity(settings.cluster_id, secret), root.name
        )
        signing.write(draft / CA_KEY_FILE)
        if backup_key:
            from cluster.keys.recovery_key import install_keys

            install_keys(ClusterDirectory(draft), backup_key, secret)
        (draft / CA_CERTIFICATE_FILE).write_text(signing.trust.authority, encoding="ascii")
        write_credentials_file(
            draft / OPERATOR_CREDENTIALS_FILE,
            settings,
            signing.issue_operator_bundle(settings, DEFAULT_OPERATOR_NAME),
        )
        for host in hosts:
            _write_node_file(draft, settings, signing, host, names)
        draft.rename(root)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return [root / f"{host.name}{CREDENTIALS_FILE_SUFFIX}" for host in hosts]


def _write_node_file(
    root: Path, settings: ClusterSettings, signing: CaKeyFile, host: Host, names: Iterable[str]
) -> Path:
    host_credentials = tuple(
        signing.issue_node_credentials(settings, node, host.listen_address, names)
        for node in host.nodes
    )
    path = root / f"{host.name}{CREDENTIALS_FILE_SUFFIX}"
    write_credentials_file(
        path,
        settings,
        TrustBundle(signing.certificate, host_credentials, signing.secret).with_trust(
            signing.trust
        ),
    )
    return path


def _host_paths_in(tables: Mapping[str, object]) -> dict[str, dict[str, object]]:
    """Return the settings of rule 5 that are set, by table."""
    return {
        name: {key: table[key]}
        for name, key in _HOST_PATH_BY_TABLE.items()
        if isinstance(table := tables.get(name), dict) and table.get(key)
    }


class ClusterFiles:
    """Reads and updates the node files, operator files and CA key of a secure cluster.

    The constructor raises UsageError if the cluster is not secure.
    """

    def __init__(self, var: ClusterDirectory) -> None:
        if not var.settings().secure:
            raise UsageError(
                f"{var.root} is not a secure cluster, so it has no certificates. Secure a local "
                "cluster with `stele up --secure`."
            )
        self._directory = var.credentials
        #: The directory that holds the node files, the operator files and the CA key.
        self.root = self._directory.cluster_file.parent

    def operator_file(self) -> OperatorFile:
        """Return the file of the operator who runs this command."""
        bundle = self.operator_bundle()
        return OperatorFile(self._directory.cluster_file, bundle.authority, bundle.credentials[0])

    def read_ca_key_file(self) -> CaKeyFile:
        """Read ``ca.key``. Raises UsageError if it is missing, corrupt or obsolete."""
        return _read_current_ca_key_file(self._directory.cluster_file)

    def operator_bundle(self) -> TrustBundle:
        """Return the credentials of the operator who runs this command."""
        bundle = read_trust_bundle(self._directory.cluster_file)
        assert bundle is not None
        return bundle

    def write_stage(self, keys: CaKeyFile) -> None:
        """Write ``ca.key``, and bring the other files to its stage of rotation.

        Other operators' files are left alone, because a new certificate would undo a revocation.
        """
        from kvnode.security.authority import certificate_generation, certificate_hosts_in_order

        keys.write(self.root / CA_KEY_FILE)
        trust, generation = keys.trust, keys.stage.presented_generation
        replace_file(self.root / CA_CERTIFICATE_FILE, trust.authority)
        for path, bundle in [
            *self.node_files(),
            (self._directory.cluster_file, self.operator_bundle()),
        ]:
            if bundle.with_trust(trust) == bundle:
                continue
            settings = read_cluster_file(path)
            renewed = [
                keys.issue(
                    generation,
                    own.kind,
                    settings.cluster_id,
                    own.name,
                    certificate_hosts_in_order(own.certificate),
                )
                for own in bundle.credentials
                if certificate_generation(own.certificate) < generation
            ]
            write_credentials_file(path, settings, bundle.with_trust(trust, renewed))

    def node_file_path(self, node: str) -> Path:
        return self.root / f"{self.find_host(node)[0]}{CREDENTIALS_FILE_SUFFIX}"

    def node_credentials(self, node: str) -> TlsCredentials:
        bundle = read_trust_bundle(self.node_file_path(node))
        assert bundle is not None
        return bundle.credentials_for(node)

    def node_files(self) -> list[tuple[Path, TrustBundle]]:
        """Return the path and credentials of each node file in the directory."""
        files = self._read_credentials_files()
        return [(path, bundle) for path, _, bundle in files if bundle.credentials[0].kind == "node"]

    def _read_credentials_files(self) -> Iterator[tuple[Path, Mapping[str, object], TrustBundle]]:
        """Yield (path, settings, credentials) for each node or operator file of this cluster."""
        cluster_id = read_raw_settings_and_credentials(self._directory.cluster_file)[0].get(
            "cluster_id"
        )
        for path in files_like(self.root, f"*{CREDENTIALS_FILE_SUFFIX}"):
            settings, bundle = read_raw_settings_and_credentials(path)
            if bundle is not None and settings.get("cluster_id") == cluster_id:
                yield path, settings, bundle

    def find_host(self, name: str) -> tuple[str, list[str]]:
        """Look up a host by its name or by the id of one of its nodes.

        Returns (host name, ids of the host's nodes). If no node file matches, ``name`` is treated
        as a host with a single node of the same name.
        """
        for path, bundle in self.node_files():
            nodes = [credentials.name for credentials in bundle.credentials]
            if name in (path.stem, *nodes):
                return path.stem, nodes
        return name, [name]

    def write_settings_to_all_files(self, settings: ClusterSettings) -> list[Path]:
        """Write new settings to all node files and operator files, keeping each file's overrides.

        A node file is deleted if all its nodes have been removed. Returns the deleted files.
        """
        before, names, gone = self._directory.settings(), {node.id for node in settings.node}, []
        own_file = self._directory.cluster_file
        # Write the operator's own file last, so that an interrupted command can be repeated.
        for path, own_tables, bundle in sorted(
            self._read_credentials_files(), key=lambda entry: entry[0] == own_file
        ):
            remaining = [
                credentials
                for credentials in bundle.credentials
                if credentials.kind != "node" or credentials.name in names
            ]
            if remaining:
                updated = reapply_host_overrides(own_tables, before, settings, str(path))
                write_credentials_file(path, updated, replace(bundle, credentials=tuple(remaining)))
            else:
                path.unlink()
                gone.append(path)
        return gone

    def write_node_file(
        self, settings: ClusterSettings, host: Host, names: Iterable[str] | None = None
    ) -> Path:
        """Write the node file for a new or replaced host, and return its path.

        ``names`` are the extra host names for its certificates. None gives it the shared ones.
        """
        path = self.root / f"{host.name}{CREDENTIALS_FILE_SUFFIX}"
        if path in dict(self.node_files()):
            own = _host_paths_in(read_raw_settings_and_credentials(path)[0])
            settings = override_settings(settings, own, str(path)) if own else settings
        names = self.shared_certificate_host_names() if names is None else names
        return _write_node_file(self.root, settings, self.read_ca_key_file(), host, names)

    def save_host_paths(self, tables_by_node: Mapping[str, Mapping[str, object]]) -> list[str]:
        """Copy each node's reported paths into its file (rule 5), and describe the changes.

        A file keeps a path of its own, because the operator may be about to deploy that.
        """
        shared, changes = _host_paths_in(self._directory.settings().values_by_section), []
        for path, tables, bundle in self._read_credentials_files():
            own = _host_paths_in(tables)
            if missing := {
                table: values
                for node in bundle.credentials
                if node.kind == "node"
                for table, values in _host_paths_in(tables_by_node.get(node.name, {})).items()
                if own.get(table) != values and own.get(table) in (None, shared.get(table))
            }:
                updated = override_settings(read_cluster_file(path), missing, "the node's settings")
                write_credentials_file(path, updated, bundle)
                keys = ", ".join(f"{table}.{_HOST_PATH_BY_TABLE[table]}" for table in missing)
                changes.append(f"updated {path}: copied {keys} from its host")
        return changes

    def shared_certificate_host_names(self) -> set[str]:
        """Return the host names that are in every node's certificate, such as a load balancer's."""
        from kvnode.security.authority import certificate_hosts

        # A served node has the files of its first peers before they are in its settings.
        hosts = {node.id: node.host for node in self._directory.settings().node}
        name_sets = [
            certificate_hosts(credentials.certificate)
            for _, bundle in self.node_files()
            for credentials in bundle.credentials
            if credentials.name in hosts
        ]
        return set[str]().union(*name_sets[:1]).intersection(*name_sets) - {*hosts.values()}

    def renew_node_certificates(
        self, nodes: Sequence[NodeSettings], names: Iterable[str] | None = None
    ) -> Mapping[str, TlsCredentials]:
        """Issue new credentials for nodes, and write them to their hosts' files.

        ``names`` are the extra host names for the certificates. None keeps the current ones.
        """
        signing, settings = self.read_ca_key_file(), self._directory.settings()
        names = self.shared_certificate_host_names() if names is None else names
        files = self.node_files()
        issued = {own.name: own for _, bundle in files for own in bundle.credentials if own.key}
        for node in nodes if signing.stage.is_rotating else ():
            if node.id in issued and (problem := describe_unconfirmed_host(node, issued[node.id])):
                raise UsageError(
                    f"{node.id} {problem}. Run `stele rotate finish` first, because a stolen node "
                    "file can register addresses until then."
                )
        listen_addresses = {
            credentials.name: credentials.listen
            for _, bundle in files
            for credentials in bundle.credentials
        }
        renewed = {
            node.id: signing.issue_node_credentials(
                settings, node, listen_addresses.get(node.id, ""), names
            )
            for node in nodes
        }
        for path, bundle in files:
            host_credentials = tuple(
                renewed.get(credentials.name, credentials) for credentials in bundle.credentials
            )
            write_credentials_file(
                path, read_cluster_file(path), replace(bundle, credentials=host_credentials)
            )
        return renewed

    def renew_operator_certificate(self) -> None:
        """Replace the certificate in the credentials file of the operator who runs this command."""
        path = self._directory.cluster_file
        bundle, settings = read_trust_bundle(path), read_cluster_file(path)
        assert bundle is not None
        write_credentials_file(
            path,
            settings,
            self.read_ca_key_file().issue_operator_bundle(settings, bundle.credentials[0].name),
        )

    def create_operator_credentials(self, name: str) -> Path:
        """Create a credentials file for an additional operator, and return its path."""
        if not is_valid_name(name):
            raise UsageError(f"{name!r} is not a valid operator name: {VALID_NAME_HELP_TEXT}.")
        path = self.root / f"{DEFAULT_OPERATOR_NAME}-{name}{CREDENTIALS_FILE_SUFFIX}"
        existing = read_trust_bundle(path) if exists(path) else None
        is_obsolete = existing and (
            existing.generation < self.operator_bundle().generation
            or OperatorFile(path, existing.authority, existing.credentials[0]).expiry_finding(
                time.time()
            )
        )
        if exists(path) and not is_obsolete:
            raise UsageError(f"{path} already exists. Remove it first, or choose another name.")
        settings = read_cluster_file(self._directory.cluster_file)
        write_credentials_file(
            path, settings, self.read_ca_key_file().issue_operator_bundle(settings, name)
        )
        return path


def list_referenced_files(settings: ClusterSettings) -> list[str]:
    paths = (settings.tls.certificate, settings.tls.key, settings.auth.jwks)
    return [path for path in paths if path and "://" not in path]
