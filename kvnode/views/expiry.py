"""Warnings about certificates that expire soon, have expired, or cannot be loaded."""

from collections.abc import Iterable, Iterator

import msgspec

from kvnode.views.findings import Finding, Severity, found
from kvnode.views.formatting import counted


class EndingCertificate(msgspec.Struct, frozen=True):
    """A warning about one certificate; part of the response to ``GET /admin/status``."""

    #: Which certificate: ``node``, ``operator``, ``authority``, ``clients`` (the one under [tls])
    #: or ``refused`` (replacement files that cannot be loaded).
    of: str
    #: The problem, as a sentence that follows the name of the process.
    what: str
    has_ended: bool


def ending(of: str, has: str, left_s: float, warned_s: float) -> EndingCertificate | None:
    """Return a warning if a certificate expires within ``warned_s`` or has expired.

    ``has`` starts the sentence, as in "has a certificate".
    """
    if left_s <= 0:
        return EndingCertificate(of, f"{has} that has expired", True)
    if left_s < warned_s:
        days = counted(round(left_s / 86_400), "day")
        return EndingCertificate(of, f"{has} that expires in {days}", False)
    return None


def certificate_findings(name: str, warnings: Iterable[EndingCertificate]) -> Iterator[Finding]:
    """Convert certificate warnings into findings about a node or an operator file."""
    for warning in warnings:
        severity = Severity.CRITICAL if warning.has_ended else Severity.WARNING
        yield found("certificate", name, severity=severity, kind=warning.of, why=warning.what)
