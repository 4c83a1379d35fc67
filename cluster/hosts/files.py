"""Manages the directory with a secure cluster's files, and issues their certificates.

    ca.key            the CA's key and the cluster secret; needed to add nodes and to renew
                      certificates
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
"""

import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from cluster.directory import OPERATOR_CREDENTIALS_FILE, ClusterDirectory
from cluster.errors import UsageError
from cluster.hosts.plan import Host
from cluster.planner import reapply_host_overrides
from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import TrustBundle, read_raw_settings_and_credentials, read_trust_bundle
from kvnode.config.secret import ClusterIdentity, read_secret
from kvnode.config.tomlfile import parse_toml, read_text
from kvnode.config.writing import write_credentials_file
from kvnode.security.identity import (
    VALID_NAME_HELP_TEXT,
    RedactedRepr,
    TlsCredentials,
    is_valid_name,
)
from kvnode.storage.disk import replace_file
from kvnode.topology.settings import ClusterSettings, NodeSettings
from kvnode.views.expiry import CertificateWarning, certificate_expiry_warning

if TYPE_CHECKING:
    from kvnode.security.authority import CertificateAuthority

CA_KEY_FILE: Final = "ca.key"
CA_CERTIFICATE_FILE: Final = "ca.crt"
CREDENTIALS_FILE_SUFFIX: Final = ".stele"
_DEFAULT_OPERATOR_NAME: Final = "operator"
#: How long before an operator's certificate expires ``stele doctor`` starts to warn.
_CERTIFICATE_EXPIRY_WARNING_S: Final = 30 * 86_400


class CaKeyFile(RedactedRepr, msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of ``ca.key``. Anyone who has it can admit nodes and operators to the cluster."""

    certificate: str
    key: str
    #: 64 hexadecimal digits.
    secret: str

    def issue_node_credentials(
        self, settings: ClusterSettings, node: NodeSettings, listen: str, names: Iterable[str]
    ) -> TlsCredentials:
        """Issue a node's credentials. ``names`` are extra host names for its certificate."""
        hosts, now_s = [node.host, *names], time.time()
        return self._certificate_authority.issue_credentials(
            "node", settings.cluster_id, node.id, hosts, now_s=now_s, listen=listen
        )

    def issue_service_credentials(
        self, settings: ClusterSettings, name: str, host: str
    ) -> TlsCredentials:
        return self._certificate_authority.issue_credentials(
            "service", settings.cluster_id, name, [host], now_s=time.time()
        )

    def issue_operator_bundle(self, settings: ClusterSettings, name: str) -> TrustBundle:
        """Issue an operator's credentials, and return them with the CA certificate."""
        cluster_id, now_s = settings.cluster_id, time.time()
        host_credentials = self._certificate_authority.issue_credentials(
            "operator", cluster_id, name, now_s=now_s
        )
        return TrustBundle(self.certificate, (host_credentials,))

    @property
    def _certificate_authority(self) -> "CertificateAuthority":
        # Imported on demand, because that takes longer than most commands take to run.
        from kvnode.security.authority import CertificateAuthority  # noqa: PLC0415

        return CertificateAuthority(self.certificate, self.key)


def read_cluster_id_and_secret(var: ClusterDirectory) -> ClusterIdentity:
    """Return the id and secret of an existing cluster, so that a new one can reuse them."""
    settings = read_cluster_file(var.cluster_file)
    secret = (
        ClusterFiles(var).read_ca_key_file().secret
        if settings.secure
        else read_secret(var.secret_file).hex()
    )
    return ClusterIdentity(settings.cluster_id, secret)


def create_cluster_directory(
    root: Path,
    settings: ClusterSettings,
    hosts: Sequence[Host],
    secret: str,
    names: Sequence[str] = (),
    signing: CaKeyFile | None = None,
) -> list[Path]:
    """Create the directory of a new cluster, and return the files of its hosts.

    Args:
        names: Host names to add to every node's certificate, such as a load balancer's.
        signing: An existing certificate authority. By default a new one is generated.
    """
    if root.exists():
        raise UsageError(f"{root} already exists. Choose another name, or remove it.")
    root.parent.mkdir(parents=True, exist_ok=True)
    draft = Path(mkdtemp(prefix=f"{root.name}-", dir=root.parent))
    try:
        if signing is None:
            from kvnode.security.authority import new_certificate_authority  # noqa: PLC0415 (as above)

            authority = new_certificate_authority(settings.cluster_id, root.name, now_s=time.time())
            signing = CaKeyFile(authority.certificate, authority.key, secret)
        text = (
            "# The cluster's CA key. Anyone who has it can admit nodes and operators.\n"
            "# Keep it secret. It is needed only to add and renew, so it may be kept offline.\n"
            f'certificate = """\n{signing.certificate}"""\n'
            f'key = """\n{signing.key}"""\nsecret = "{secret}"\n'
        )
        replace_file(draft / CA_KEY_FILE, text, private=True)
        (draft / CA_CERTIFICATE_FILE).write_text(signing.certificate, encoding="ascii")
        write_credentials_file(
            draft / OPERATOR_CREDENTIALS_FILE,
            settings,
            signing.issue_operator_bundle(settings, _DEFAULT_OPERATOR_NAME),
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
        path, settings, TrustBundle(signing.certificate, host_credentials, signing.secret)
    )
    return path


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

    def expiring_certificates(self, now_s: float) -> list[CertificateWarning]:
        """Return one warning if the operator's certificate expires soon, or else an empty list."""
        from kvnode.security.authority import expires_at_s  # noqa: PLC0415 (as above)

        bundle = read_trust_bundle(self._directory.cluster_file)
        assert bundle is not None
        left_s = expires_at_s(bundle.credentials[0].certificate) - now_s
        expiring = certificate_expiry_warning(
            _DEFAULT_OPERATOR_NAME, "has a certificate", left_s, _CERTIFICATE_EXPIRY_WARNING_S
        )
        return [] if expiring is None else [expiring]

    def read_ca_key_file(self) -> CaKeyFile:
        """Read ``ca.key``. Raises UsageError if it is missing or corrupt."""
        path = self.root / CA_KEY_FILE
        if not path.exists():
            raise UsageError(
                f"{path} is missing, and is needed to sign certificates. Copy the key to that "
                "path, or run this command on the machine that has it."
            )
        try:
            return msgspec.convert(parse_toml(read_text(path), path), CaKeyFile)
        except msgspec.ValidationError as error:
            raise UsageError(f"{path} is corrupt ({error}). Restore it from a copy.") from error

    def node_files(self) -> list[tuple[Path, TrustBundle]]:
        """Return the path and credentials of each node file in the directory."""
        files = self._read_credentials_files()
        return [(path, bundle) for path, _, bundle in files if bundle.credentials[0].kind == "node"]

    def _read_credentials_files(self) -> Iterator[tuple[Path, Mapping[str, object], TrustBundle]]:
        """Yield (path, settings, credentials) for each node or operator file of this cluster."""
        cluster_id = read_raw_settings_and_credentials(self._directory.cluster_file)[0].get(
            "cluster_id"
        )
        for path in sorted(self.root.glob(f"*{CREDENTIALS_FILE_SUFFIX}")):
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

    def write_node_file(self, settings: ClusterSettings, host: Host) -> Path:
        """Write the node file for a new or replaced host, and return its path."""
        return _write_node_file(
            self.root, settings, self.read_ca_key_file(), host, self.shared_certificate_host_names()
        )

    def shared_certificate_host_names(self) -> set[str]:
        """Return the host names that are in every node's certificate, such as a load balancer's."""
        from kvnode.security.authority import certificate_hosts  # noqa: PLC0415 (as above)

        name_sets = [
            certificate_hosts(credentials.certificate)
            for _, bundle in self.node_files()
            for credentials in bundle.credentials
        ]
        return set[str]().union(*name_sets[:1]).intersection(*name_sets) - {
            node.host for node in self._directory.settings().node
        }

    def renew_node_certificates(
        self, nodes: Sequence[NodeSettings], names: Iterable[str] | None = None
    ) -> Mapping[str, TlsCredentials]:
        """Issue new credentials for nodes, and write them to their hosts' files.

        ``names`` are the extra host names for the certificates. None keeps the current ones.
        """
        signing, settings = self.read_ca_key_file(), self._directory.settings()
        names = self.shared_certificate_host_names() if names is None else names
        files = self.node_files()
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
        path = self.root / f"{_DEFAULT_OPERATOR_NAME}-{name}{CREDENTIALS_FILE_SUFFIX}"
        if path.exists():
            raise UsageError(f"{path} already exists. Remove it first, or choose another name.")
        settings = read_cluster_file(self._directory.cluster_file)
        write_credentials_file(
            path, settings, self.read_ca_key_file().issue_operator_bundle(settings, name)
        )
        return path
