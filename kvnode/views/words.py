"""Former home of findings and formatting. Import from the modules below instead."""

from kvnode.views.expiry import EndingCertificate, ending
from kvnode.views.findings import Finding, Severity, found, grouped
from kvnode.views.findings import describe as worded
from kvnode.views.formatting import LISTED_MAX, counted, duration, listed, moment, size
from kvnode.views.rejections import remedy

__all__ = [
    "LISTED_MAX",
    "EndingCertificate",
    "Finding",
    "Severity",
    "counted",
    "duration",
    "ending",
    "found",
    "grouped",
    "listed",
    "moment",
    "remedy",
    "size",
    "worded",
]
