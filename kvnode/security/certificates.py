"""A process's certificates: their expiry warnings, reloading and renewal.

Rules
-----
1. A new certificate applies to new connections. Existing connections stay open.
2. Files are reloaded when they change, and on SIGHUP. A certificate and its key may be replaced one
   after the other, so a mismatched pair may be a change in progress.
3. If the files are invalid, the process keeps its current certificate, and logs a warning.
"""

import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.hashes import SHA256

from kvnode.log import Log
from kvnode.security.authority import certificate_subject, expires_at_s, issued_at_s
from kvnode.security.contexts import NodeTlsContexts
from kvnode.security.identity import CertificateSubject, TlsCredentials
from kvnode.views.expiry import CertificateWarning, certificate_expiry_warning

#: How often the files are checked for changes.
FILE_CHANGE_CHECK_INTERVAL_S: Final = 10.0
_DAY_S: Final = 86_400
#: For each certificate, the first words of its warning, and how long before expiry the warning
#: starts. Tools that renew public certificates do so a few weeks before expiry, and must not
#: trigger a warning.
_EXPIRY_WARNING_BY_CERTIFICATE: Final = {
    "node": ("has a certificate", 30 * _DAY_S),
    "authority": ("has a CA certificate", 30 * _DAY_S),
    "clients": ("serves clients with a certificate", 10 * _DAY_S),
}


class PresentedCertificates(NamedTuple):
    """The TLS certificates that a process presents to its peers and clients."""

    cluster_credentials: TlsCredentials
    #: An optional separate certificate and key for the HTTP API. If they are empty, the HTTP API
    #: uses ``cluster_credentials``.
    http_api_certificate: str = ""
    key: str = ""


class Certificates:
    """The certificates of one process, and the contexts that use them.

    Args:
        read: Loads the current certificates. It may raise OSError or ValueError.
        save: Stores renewed credentials where ``read`` finds them. It may raise the same errors.

    Raises:
        OSError: A file cannot be read, or (as ssl.SSLError) a certificate cannot be loaded.
        ValueError: A file is invalid, or its certificate has another subject.
    """

    def __init__(
        self,
        cluster_id: str,
        authority: str,
        files: Sequence[Path],
        read: Callable[[], PresentedCertificates],
        save: Callable[[TlsCredentials], None],
        log: Log,
    ) -> None:
        self._ca_certificate = authority
        self._files = files
        self._read_certificates = read
        self._save_credentials = save
        self._log = log
        self._loaded_file_versions = self._file_change_stamps()
        self._current_certificates = read()
        self._subject = CertificateSubject(
            self._current_certificates.cluster_credentials.kind,
            cluster_id,
            self._current_certificates.cluster_credentials.name,
        )
        self._validate_certificate(self._current_certificates.cluster_credentials)
        self.contexts = NodeTlsContexts(authority, *self._current_certificates)
        #: Returns the warning about the identity provider's keys, if there is a provider.
        self.identity_provider_warning: Callable[[], str] = lambda: ""
        #: Why the last reload failed; empty if it succeeded.
        self._reload_error = ""

    @property
    def http_certificate_fingerprint(self) -> bytes:
        """The SHA-256 fingerprint of the HTTP API's certificate. The web console verifies it."""
        pem = (
            self._current_certificates.http_api_certificate
            or self._current_certificates.cluster_credentials.certificate
        )
        return x509.load_pem_x509_certificate(pem.encode()).fingerprint(SHA256())

    @property
    def expiry_times_s(self) -> dict[str, float]:
        """The expiry of each certificate, as Unix time."""
        presented = {
            "node": self._current_certificates.cluster_credentials.certificate,
            "authority": self._ca_certificate,
        }
        if self._current_certificates.http_api_certificate:
            presented["clients"] = self._current_certificates.http_api_certificate
        return {kind: expires_at_s(certificate) for kind, certificate in presented.items()}

    @property
    def issued_at_s(self) -> float:
        """When this process's cluster certificate was issued, as Unix time."""
        return issued_at_s(self._current_certificates.cluster_credentials.certificate)

    def reload_if_changed(self) -> None:
        """Reload the certificates if their files have changed."""
        versions = self._file_change_stamps()
        if versions != self._loaded_file_versions:
            self._loaded_file_versions = versions
            self.reload()

    def reload(self) -> None:
        try:
            presented = self._read_certificates()
            if presented != self._current_certificates:
                self._install(presented)
                self._log.info("certificate.renewed", detail="new connections use it")
            self._reload_error = ""
        except (OSError, ValueError) as error:
            self._reload_error = str(error)
            detail = f"the previous certificate stays in use: {error}"
            self._log.warning("certificate.refused", detail=detail)

    def renew(self, certificate: str, key: str) -> None:
        """Install and save a renewed certificate and key.

        Raises:
            ValueError: They are invalid.
            OSError: They cannot be saved. The previous certificate then stays in use.
        """
        before = self._current_certificates
        own = TlsCredentials(
            before.cluster_credentials.kind,
            before.cluster_credentials.name,
            certificate,
            key,
            before.cluster_credentials.listen,
        )
        try:
            self._install(before._replace(cluster_credentials=own))
        except ssl.SSLError as error:
            raise ValueError(
                f"cannot load the certificate and key: {error.reason or error}"
            ) from error
        try:
            self._save_credentials(own)
        except OSError:
            self._install(before)
            raise
        self._loaded_file_versions, self._reload_error = self._file_change_stamps(), ""
        self._log.info("certificate.renewed", detail="new connections use it")

    def warnings(self, now_s: float) -> list[CertificateWarning]:
        """Return warnings about certificates that expire soon, and about a failed reload."""
        result = []
        for kind, end_s in self.expiry_times_s.items():
            prefix, warning_period_s = _EXPIRY_WARNING_BY_CERTIFICATE[kind]
            result.append(certificate_expiry_warning(kind, prefix, end_s - now_s, warning_period_s))
        if self._reload_error:
            what = "keeps its previous certificate, because the new files cannot be loaded: "
            result.append(CertificateWarning("refused", what + self._reload_error, False))
        return [warning for warning in result if warning is not None]

    def warning_text(self, now_s: float) -> str:
        """Return the certificate warnings as one text, which is empty if there are none."""
        return ", ".join(warning.problem for warning in self.warnings(now_s))

    def _install(self, presented: PresentedCertificates) -> None:
        self._validate_certificate(presented.cluster_credentials)
        self.contexts.replace_certificates(*presented)
        self._current_certificates = presented

    def _validate_certificate(self, own: TlsCredentials) -> None:
        presented = x509.load_pem_x509_certificate(own.certificate.encode())
        try:
            presented.verify_directly_issued_by(
                x509.load_pem_x509_certificate(self._ca_certificate.encode())
            )
        except (ValueError, InvalidSignature) as error:
            raise ValueError("the certificate was not issued by this cluster's CA") from error
        subject = certificate_subject(own.certificate)
        if subject is None or subject != self._subject:
            actual_subject = f"{subject.kind} {subject.name}" if subject else "an unknown subject"
            raise ValueError(
                f"the certificate was issued to {actual_subject}, "
                f"but this process is {self._subject.kind} {self._subject.name}"
            )

    def _file_change_stamps(self) -> list[tuple[int, int, int]]:
        """Return each file's (inode, size, modification time), to detect changes."""
        stamps = []
        for path in self._files:
            try:
                result = path.stat()
                stamps.append((result.st_ino, result.st_size, result.st_mtime_ns))
            except OSError:
                stamps.append((0, 0, 0))
        return stamps
