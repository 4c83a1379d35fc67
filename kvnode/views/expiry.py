"""Warnings about certificates that expire soon, have expired, or cannot be loaded."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from kvnode.views.findings import Finding, Severity, make_finding
from kvnode.views.formatting import format_count

#: How long before an operator's certificate expires the warnings start.
OPERATOR_EXPIRY_WARNING_S: Final = 30 * 86_400


class CertificateWarning(msgspec.Struct, frozen=True):
    """A warning about one certificate; part of the response to ``GET /admin/status``."""

    #: Which certificate: ``node``, ``operator``, ``authority``, ``clients`` (the one under [tls])
    #: or ``refused`` (replacement files that cannot be loaded).
    kind: str = msgspec.field(name="of")
    #: The problem, phrased to follow the name of the process.
    problem: str = msgspec.field(name="what")
    has_expired: bool = msgspec.field(name="has_ended")


def certificate_expiry_warning(
    kind: str, phrase: str, left_s: float, warning_period_s: float
) -> CertificateWarning | None:
    """Return a warning if a certificate has expired, or expires within ``warning_period_s``.

    ``left_s`` is its remaining validity. ``phrase`` is the start of the warning's text, such as
    "has a certificate".
    """
    if left_s <= 0:
        return CertificateWarning(kind, f"{phrase} that has expired", True)
    if left_s < warning_period_s:
        days = format_count(round(left_s / 86_400), "day")
        return CertificateWarning(kind, f"{phrase} that expires in {days}", False)
    return None


def certificate_findings(name: str, warnings: Iterable[CertificateWarning]) -> Iterator[Finding]:
    """Convert the certificate warnings of the node ``name`` into findings."""
    for warning in warnings:
        severity = Severity.CRITICAL if warning.has_expired else Severity.WARNING
        yield make_finding(
            "certificate", name, severity=severity, kind=warning.kind, why=warning.problem
        )
