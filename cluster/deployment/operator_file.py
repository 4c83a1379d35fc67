"""Checks the certificate in an operator's file, and advises how to replace the file."""

from pathlib import Path
from typing import Final, NamedTuple

from kvnode.runtime.paths import exists
from kvnode.security.identity import DEFAULT_OPERATOR_NAME, TlsCredentials
from kvnode.views.expiry import OPERATOR_EXPIRY_WARNING_S, certificate_expiry_warning
from kvnode.views.findings import Finding, Severity, make_finding
from kvnode.views.formatting import format_time
from kvnode.views.templates import FindingValues

# ``kvnode.security.authority`` takes longer to import than most commands take to run.
# ruff: noqa: PLC0415

CA_KEY_FILE: Final = "ca.key"


class OperatorFile(NamedTuple):
    """The file with which a command authenticates to the nodes."""

    path: Path
    #: The CA certificates that the file trusts.
    authority: str
    credentials: TlsCredentials

    @property
    def expires_at_s(self) -> float:
        from kvnode.security.authority import expires_at_s

        return expires_at_s(self.credentials.certificate)

    def expiry_finding(self, now_s: float) -> Finding | None:
        """Return a finding if the certificate has expired, or expires soon."""
        warning = certificate_expiry_warning(
            "operator", "has a certificate", self.expires_at_s - now_s, OPERATOR_EXPIRY_WARNING_S
        )
        if warning is None:
            return None
        severity = Severity.CRITICAL if warning.has_expired else Severity.WARNING
        values = self._renewal() | {"why": warning.problem}
        return make_finding("certificate", str(self.path), severity=severity, **values)

    def explain_rejection(self, node_now_s: float | None) -> FindingValues:
        """Return why a node rejects the certificate, as the values of the finding ``barred``.

        ``node_now_s`` is the time on that node's clock, which is the one that counts.
        """
        from kvnode.security.authority import valid_from_s

        subject, start_s = (
            f"the certificate in {self.path}",
            valid_from_s(self.credentials.certificate),
        )
        if node_now_s is not None and node_now_s >= self.expires_at_s:
            why = f"{subject} expired at {format_time(int(self.expires_at_s * 1000))} UTC"
            return self._renewal() | {"why": why}
        if node_now_s is not None and node_now_s < start_s:
            why = (
                f"{subject} is not valid until {format_time(int(start_s * 1000))} UTC, and the "
                f"node's time is {format_time(int(node_now_s * 1000))} UTC"
            )
            return FindingValues(why=why, kind="clock")
        return self._renewal() | {"why": f"it rejects {subject}"}

    def values_to_replace_copy(self, name: str) -> FindingValues:
        """Return the values of the advice on replacing a file of the operator ``name``."""
        cluster = "" if self._is_beside_ca_key else "--cluster DIR "
        # `stele renew` renews the file with which it runs.
        if name == (DEFAULT_OPERATOR_NAME if cluster else self.credentials.name):
            command, file = "renew", f"{name}.stele" if cluster else self.path.name
        else:
            command, file = f"operator new {name}", f"{DEFAULT_OPERATOR_NAME}-{name}.stele"
        return FindingValues(kind="operator-copy", arguments=cluster + command, file=file)

    def _renewal(self) -> FindingValues:
        if self._is_beside_ca_key:
            return FindingValues(kind="operator")
        return self.values_to_replace_copy(self.credentials.name)

    @property
    def _is_beside_ca_key(self) -> bool:
        return exists(self.path.with_name(CA_KEY_FILE))
