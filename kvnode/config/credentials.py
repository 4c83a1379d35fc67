"""Loads the settings, secret and certificates that a node or document service starts with."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from kvnode.config.clusterfile import read_cluster_file
from kvnode.config.nodefile import read_trust_bundle
from kvnode.config.secret import read_secret
from kvnode.config.writing import write_credentials_file
from kvnode.errors import ConfigError
from kvnode.security.identity import ANY_IPV4, TlsCredentials
from kvnode.security.listener import ALL_INTERFACES
from kvnode.security.trust import Trust
from kvnode.topology.settings import ClusterSettings, is_ip_address

# Imported on demand: every command reads these files, and cryptography and structlog are slow to
# import.
if TYPE_CHECKING:
    from kvnode.runtime.log import Log
    from kvnode.security.certificates import Certificates


class ProcessCredentials(NamedTuple):
    """The settings and credentials that a node or a document service starts with."""

    settings: ClusterSettings
    secret: bytes
    #: None if the cluster does not use TLS.
    certificates: Certificates | None = None
    #: The listen address, if it differs from the advertised one.
    listen_host: str = ""

    def on_all_addresses(self, *, insecure: bool) -> ProcessCredentials:
        """Return a copy that listens on all IPv4 addresses. Raises ConfigError.

        Without TLS, that needs the operator's consent: ``insecure``, or that key in the file.
        """
        settings = self.settings
        if not settings.secure:
            if not (insecure or settings.insecure):
                raise ConfigError(
                    "--public would let anyone who can reach this machine read and delete all "
                    "documents. Secure the cluster, or pass --insecure too."
                )
            # `stele doctor` then shows the warning for as long as this process runs.
            settings = replace(settings, insecure=True)
        listen_host = ALL_INTERFACES if self.listen_host == ALL_INTERFACES else ANY_IPV4
        return self._replace(settings=settings, listen_host=listen_host)


def read_credentials(
    path: Path, name: str | None, secret_file: Path | None, log: Log
) -> ProcessCredentials:
    """Read the settings, secret and certificates that a process needs to join its cluster.

    Args:
        name: The node whose credentials to use, if the file has several.
        secret_file: The file with the cluster secret. Only a cluster without TLS needs it, because
            the node files of a secure cluster include the secret.
    """
    settings, bundle = read_cluster_file(path), read_trust_bundle(path)
    if secret_file is None and bundle is None:
        raise ConfigError(f"{path} does not include the cluster secret. Pass --secret-file.")
    secret = read_secret(secret_file) if secret_file else bundle.secret_bytes  # type: ignore[union-attr]
    if not settings.secure:
        return ProcessCredentials(settings, secret)
    if bundle is None:
        raise ConfigError(
            f"{path} has no credentials, but the cluster is secure. Use the node file that `stele "
            "cluster new` created."
        )
    own = bundle.credentials_for(name)
    advertised = next((node.host for node in settings.node if node.id == own.name), "")
    listen = (
        ALL_INTERFACES if own.listen == ANY_IPV4 and not is_ip_address(advertised) else own.listen
    )
    return ProcessCredentials(
        settings, secret, _load_certificates(path, secret, own, settings, log), listen
    )


def _load_certificates(
    path: Path, secret: bytes, own: TlsCredentials, settings: ClusterSettings, log: Log
) -> Certificates:
    from kvnode.security.certificates import Certificates, PresentedCertificates  # noqa: PLC0415

    # Relative paths start at the node file's directory.
    client_files = [
        path.parent / name for name in (settings.tls.certificate, settings.tls.key) if name
    ]
    files = [path, *client_files]

    def read_certificates() -> tuple[Trust, PresentedCertificates]:
        try:
            current = read_trust_bundle(path)
            if current is None:
                raise ValueError(f"{path} no longer contains credentials; restore it from a copy")
            # Text outside the PEM blocks may be in any encoding.
            texts = (file.read_text("ascii", "replace") for file in client_files)
            secrets = current.signing_secrets if current.generation else (secret.hex(),)
            trust = Trust(current.stage, current.authority, secrets)
            return trust, PresentedCertificates(current.credentials_for(own.name), *texts)
        except ConfigError as error:
            raise ValueError(str(error)) from error

    def save_renewed_credentials(trust: Trust, renewed: Sequence[TlsCredentials]) -> None:
        try:
            current, file_settings = read_trust_bundle(path), read_cluster_file(path)
        except ConfigError as error:
            raise OSError(str(error)) from error
        if current is None:
            raise OSError(f"{path} no longer contains credentials; restore it from a copy")
        # A read-only file may have been replaced already.
        if (updated := current.with_trust(trust, renewed)) != current:
            write_credentials_file(path, file_settings, updated)

    try:
        return Certificates(
            settings.cluster_id,
            files,
            read_certificates,
            save_renewed_credentials,
            log,
        )
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path}: cannot use the certificates: {error}") from error
