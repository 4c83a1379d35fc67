"""A process's certificates: their expiry warnings, reloading and renewal.

Rules
-----
1. A new certificate applies to new connections. Existing connections stay open.
2. Files are reloaded when they change, and on SIGHUP. A certificate and its key may be replaced one
   after the other, so a mismatched pair may be a change in progress.
3. Unusable files change nothing: the process keeps its current certificate, and logs a warning.
"""

import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.hashes import SHA256

from kvnode.log import Log
from kvnode.security.authority import expires_s, issued_at_s, subject_in
from kvnode.security.contexts import NodeContexts
from kvnode.security.identity import Credentials, Subject
from kvnode.views.expiry import EndingCertificate, ending

#: How often the files are checked for changes.
CHECK_INTERVAL_S: Final = 10.0
_DAY_S: Final = 86_400
#: For each certificate, the start of its warning and the warning period. Tools that renew public
#: certificates do so a few weeks before expiry, and must not trigger a warning.
_EXPIRY_WARNINGS: Final = {
    "node": ("has a certificate", 30 * _DAY_S),
    "authority": ("has a CA certificate", 30 * _DAY_S),
    "clients": ("serves clients with a certificate", 10 * _DAY_S),
}


class PresentedCertificates(NamedTuple):
    """The certificates that a process presents."""

    own: Credentials
    #: What clients of the document API see instead, with its key; empty: the same.
    certificate: str = ""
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
        save: Callable[[Credentials], None],
        log: Log,
    ) -> None:
        self._authority = authority
        self._files = files
        self._read = read
        self._save = save
        self._log = log
        self._seen = self._stamps()
        self._shown = read()
        self._subject = Subject(self._shown.own.kind, cluster_id, self._shown.own.name)
        self._check(self._shown.own)
        self.contexts = NodeContexts(authority, *self._shown)
        #: Returns the warning about the identity provider's keys, if there is a provider.
        self.provider_warning: Callable[[], str] = lambda: ""
        #: Why the last reload failed; empty if it succeeded.
        self._refused = ""

    @property
    def fingerprint(self) -> bytes:
        """The SHA-256 of the HTTP API's certificate, which the console pins."""
        seen = self._shown.certificate or self._shown.own.certificate
        return x509.load_pem_x509_certificate(seen.encode()).fingerprint(SHA256())

    @property
    def expiry_times_s(self) -> dict[str, float]:
        """When each certificate ends, in seconds since 1970."""
        shown = {"node": self._shown.own.certificate, "authority": self._authority}
        if self._shown.certificate:
            shown["clients"] = self._shown.certificate
        return {of: expires_s(certificate) for of, certificate in shown.items()}

    @property
    def issued_at_s(self) -> float:
        """When the certificate was made that other nodes see, in seconds since 1970."""
        return issued_at_s(self._shown.own.certificate)

    def reload_if_changed(self) -> None:
        """Reload the files if they have changed."""
        seen = self._stamps()
        if seen != self._seen:
            self._seen = seen
            self.reload()

    def reload(self) -> None:
        try:
            shown = self._read()
            if shown != self._shown:
                self._use(shown)
                self._log.info("certificate.renewed", detail="new connections use it")
            self._refused = ""
        except (OSError, ValueError) as error:
            self._refused = str(error)
            detail = f"the previous certificate stays in use: {error}"
            self._log.warning("certificate.refused", detail=detail)

    def renew(self, certificate: str, key: str) -> None:
        """Install and save a renewed certificate and key.

        Raises:
            ValueError: They are invalid.
            OSError: They cannot be saved. The previous certificate then stays in use.
        """
        before = self._shown
        own = Credentials(before.own.kind, before.own.name, certificate, key, before.own.listen)
        try:
            self._use(before._replace(own=own))
        except ssl.SSLError as error:
            raise ValueError(
                f"cannot load the certificate and key: {error.reason or error}"
            ) from error
        try:
            self._save(own)
        except OSError:
            self._use(before)
            raise
        self._seen, self._refused = self._stamps(), ""
        self._log.info("certificate.renewed", detail="new connections use it")

    def ending(self, now_s: float) -> list[EndingCertificate]:
        """Return warnings about certificates that expire soon, and about a failed reload."""
        found = []
        for of, end_s in self.expiry_times_s.items():
            has, warned_s = _EXPIRY_WARNINGS[of]
            found.append(ending(of, has, end_s - now_s, warned_s))
        if self._refused:
            what = "keeps its previous certificate, because the new files cannot be loaded: "
            found.append(EndingCertificate("refused", what + self._refused, False))
        return [one for one in found if one is not None]

    def trouble(self, now_s: float) -> str:
        """Return the certificate warnings as one text, which is empty if there are none."""
        return ", ".join(one.what for one in self.ending(now_s))

    def _use(self, shown: PresentedCertificates) -> None:
        self._check(shown.own)
        self.contexts.renew(*shown)
        self._shown = shown

    def _check(self, own: Credentials) -> None:
        shown = x509.load_pem_x509_certificate(own.certificate.encode())
        try:
            shown.verify_directly_issued_by(
                x509.load_pem_x509_certificate(self._authority.encode())
            )
        except (ValueError, InvalidSignature) as error:
            raise ValueError("the certificate was not issued by this cluster's CA") from error
        subject = subject_in(own.certificate)
        if subject is None or subject != self._subject:
            whose = f"{subject.kind} {subject.name}" if subject else "no member of a cluster"
            raise ValueError(
                f"the certificate names {whose}, not {self._subject.kind} {self._subject.name}"
            )

    def _stamps(self) -> list[tuple[int, int, int]]:
        """Return a value per file that changes when the file is modified, replaced or removed."""
        stamps = []
        for path in self._files:
            try:
                found = path.stat()
                stamps.append((found.st_ino, found.st_size, found.st_mtime_ns))
            except OSError:
                stamps.append((0, 0, 0))
        return stamps
