"""Turns a failed request to a remote node into a finding.

A *finding* is a diagnosed problem, as ``stele status`` and ``stele doctor`` show it.
"""

import errno
import http.client
import socket
import ssl
from collections.abc import Mapping
from typing import Final

from cluster.admin.api import NodeCertificateMismatch, ResponseTimeout
from kvnode.topology.settings import NodeSettings
from kvnode.views.catalog import FindingCode
from kvnode.views.findings import Finding, make_finding

#: The finding code for each type of request error. The first match counts.
_FINDING_CODE_BY_ERROR_TYPE: Final[Mapping[type[Exception], FindingCode]] = {
    ConnectionRefusedError: "down",
    NodeCertificateMismatch: "moved",
    ResponseTimeout: "swallowed",
    TimeoutError: "unreachable",
    socket.gaierror: "unknown-host",
    ConnectionError: "broken-off",
    ssl.SSLEOFError: "broken-off",
    ssl.SSLZeroReturnError: "broken-off",
    http.client.HTTPException: "broken-off",
}


def diagnose_connection_error(node: NodeSettings, error: BaseException | None) -> Finding:
    """Return the problem that ``stele doctor`` reports after a request to a remote node failed."""
    codes = (code for kind, code in _FINDING_CODE_BY_ERROR_TYPE.items() if isinstance(error, kind))
    code: FindingCode = next(codes, "silent")
    if isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
        code = "no-route"
    reason = str(error or "reason unknown")
    return make_finding(code, node.id, host=node.host, port=node.ops_port, why=reason)
