"""A process's certificates: their expiry warnings, reloading, renewal and rotation.

Rules
-----
1. A new certificate applies to new connections. Existing connections stay open.
2. Files are reloaded when they change, and on SIGHUP. A certificate and its key may be replaced one
   after the other, so a mismatched pair may be a change in progress.
3. If the files are invalid, the process keeps its current certificate, and logs a warning.
4. A running process never returns to an earlier stage of rotation (``kvnode.security.trust``).
"""

import ssl
from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from kvnode.runtime.log import Log
from kvnode.security.authority import certificate_subject, expires_at_s, issued_at_s
from kvnode.security.contexts import NodeTlsContexts
from kvnode.security.identity import CertificateSubject, TlsCredentials
from kvnode.security.trust import Trust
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
        files: Sequence[Path],
        read: Callable[[], tuple[Trust, PresentedCertificates]],
        save: Callable[[Trust, Sequence[TlsCredentials]], None],
        log: Log,
    ) -> None:
        self._files = files
        self._read_certificates = read
        self._save_credentials = save
        self._log = log
        self._loaded_file_versions = self._file_change_stamps()
        self.trust, self._current_certificates = read()
        self._subject = CertificateSubject(
            self._current_certificates.cluster_credentials.kind,
            cluster_id,
            self._current_certificates.cluster_credentials.name,
        )
        self._validate_certificate(self.trust, self.own)
        self.contexts = NodeTlsContexts(self.trust.authority, *self._current_certificates)
        self.contexts.enter_stage(self.trust.stage)
        #: Returns the warning about the identity provider's keys, if there is a provider.
        self.identity_provider_warning: Callable[[], str] = lambda: ""
        #: Why the last reload failed; empty if it succeeded.
        self._reload_error = ""
        self._warned_at_s = -inf

    @property
    def own(self) -> TlsCredentials:
        """This process's certificate and key from the cluster's CA."""
        return self._current_certificates.cluster_credentials

    @property
    def http_certificate_fingerprint(self) -> bytes:
        """The SHA-256 fingerprint of the HTTP API's certificate. The web console verifies it."""
        pem = (
            self._current_certificates.http_api_certificate
            or self._current_certificates.cluster_credentials.certificate
        )
        return x509.load_pem_x509_certificate(pem.encode()).fingerprint(SHA256())

    @property
    def client_certificate(self) -> str:
        """The separate certificate of the HTTP API, or "". Its file may also have the key."""
        if not (pem := self._current_certificates.http_api_certificate):
            return ""
        return x509.load_pem_x509_certificate(pem.encode()).public_bytes(Encoding.PEM).decode()

    @property
    def expiry_times_s(self) -> dict[str, float]:
        """The expiry of each certificate, as Unix time."""
        presented = {
            "node": self._current_certificates.cluster_credentials.certificate,
            "authority": self.trust.presented_authority,
        }
        if self._current_certificates.http_api_certificate:
            presented["clients"] = self._current_certificates.http_api_certificate
        return {kind: expires_at_s(certificate) for kind, certificate in presented.items()}

    @property
    def issued_at_s(self) -> float:
        """When this process's cluster certificate was issued, as Unix time."""
        return issued_at_s(self._current_certificates.cluster_credentials.certificate)

    def check(self, now_s: float) -> None:
        """Reload changed files, and log the certificates that expire, once a day."""
        self.reload_if_changed()
        expiring = [warning for warning in self.warnings(now_s) if warning.kind != "refused"]
        if expiring and abs(now_s - self._warned_at_s) >= _DAY_S:
            self._warned_at_s = now_s
            for warning in expiring:
                detail = f"this process {warning.problem}; `stele doctor` shows how to replace it"
                self._log.warning("certificate.expiring", detail=detail)

    def reload_if_changed(self) -> None:
        """Reload the certificates if their files have changed."""
        versions = self._file_change_stamps()
        if versions != self._loaded_file_versions:
            self._loaded_file_versions = versions
            self.reload()

    def reload(self) -> None:
        try:
            trust, presented = self._read_certificates()
            if (trust, presented) != (self.trust, self._current_certificates):
                self._validate_change(trust, presented)
                self._install(trust, presented)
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
        # Another node of this host may have saved a later stage, which must not be overwritten.
        self.reload_if_changed()
        self.rotate(self.trust, [replace(self.own, certificate=certificate, key=key)])

    def rotate(self, trust: Trust, renewed: Sequence[TlsCredentials]) -> None:
        """Save and install a stage of rotation, with any new certificates for this host's nodes.

        Raises the same errors as ``renew``.
        """
        own = next((new for new in renewed if new.name == self.own.name), self.own)
        own = replace(self.own, certificate=own.certificate, key=own.key)
        presented = self._current_certificates._replace(cluster_credentials=own)
        try:
            self._validate_change(trust, presented)
            # Only OpenSSL can tell whether it accepts them, and a saved file must be usable.
            NodeTlsContexts(trust.authority, *presented)
        except ssl.SSLError as error:
            raise ValueError(
                f"cannot load the certificate and key: {error.reason or error}"
            ) from error
        self._save_credentials(trust, renewed)
        self._install(trust, presented)
        self._loaded_file_versions, self._reload_error = self._file_change_stamps(), ""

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

    def _install(self, trust: Trust, presented: PresentedCertificates) -> None:
        self.contexts.replace_certificates(*presented, authority=trust.authority)
        if presented != self._current_certificates:
            self._current_certificates = presented
            self._log.info("certificate.renewed", detail="new connections use it")
        if trust != self.trust:
            self.trust, stage = trust, trust.stage
            self.contexts.enter_stage(stage)
            self._log.info("credentials.rotated", generation=stage.generation, phase=stage.phase)

    def _validate_change(self, trust: Trust, presented: PresentedCertificates) -> None:
        if trust.stage.number < self.trust.stage.number:
            raise ValueError(
                f"the credentials are of {trust.stage}, but this process has reached "
                f"{self.trust.stage}"
            )
        if not trust.authority.isascii():
            raise ValueError("the CA certificate is not in PEM format")
        if (
            trust.stage.generation == self.trust.stage.generation
            and trust.newest_authority != self.trust.newest_authority
        ):
            raise ValueError("the certificate was not issued by this cluster's CA")
        self._validate_certificate(trust, presented.cluster_credentials)

    def _validate_certificate(self, trust: Trust, own: TlsCredentials) -> None:
        presented = x509.load_pem_x509_certificate(own.certificate.encode())
        try:
            presented.verify_directly_issued_by(
                x509.load_pem_x509_certificate(trust.presented_authority.encode())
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
