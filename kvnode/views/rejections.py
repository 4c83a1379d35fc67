"""The codes with which a peer rejects a connection, and the fix for each.

Nodes send the code together with an English reason (``kvnode/rpc/PROTOCOL.md``). A failure that the
TLS layer reports has no code, and is recognised by the text of its reason.
"""

from collections.abc import Mapping
from contextlib import suppress
from enum import StrEnum, auto
from typing import Final


class HandshakeRejection(StrEnum):
    """The reason code of a rejected connection.

    Nodes send each other these names in lower case, so the enum's members must never be renamed.
    """

    #: The two sides have different cluster secrets.
    SECRET = auto()
    #: The two sides belong to different clusters.
    CLUSTER_ID = auto()
    #: The two releases are too far apart to share a cluster.
    PROTOCOL_VERSION = auto()
    #: A node's release is too old for the format that `stele upgrade finalize` has enabled.
    CLUSTER_FORMAT = auto()
    #: The two sides have different layouts for the same region and epoch.
    LAYOUT = auto()
    #: The peer did not complete the handshake in time.
    NO_HANDSHAKE = auto()
    CERTIFICATE_EXPIRED = auto()
    CERTIFICATE_NOT_YET_VALID = auto()
    WRONG_CERTIFICATE = auto()
    #: The node rejects the operator's client certificate.
    OPERATOR_NOT_ACCEPTED = auto()
    #: The peer rejects this node's certificate.
    OWN_CERTIFICATE_NOT_ACCEPTED = auto()
    #: The peer's host name cannot be resolved.
    UNKNOWN_HOST = auto()
    #: Only one of the two sides uses TLS.
    TLS_MISMATCH = auto()
    TLS_REQUIRED = auto()
    UNKNOWN_NODE = auto()
    NAME_IN_USE = auto()
    HOST_REPLACED = auto()
    OTHER = auto()


#: Suffixes that identify three rejections by their English reason.
UNKNOWN_NODE_REASON_SUFFIX: Final = "is no node that is known here"
NAME_IN_USE_REASON_SUFFIX: Final = "is connected already, by another process of that name"
HOST_REPLACED_REASON_SUFFIX: Final = "now, and the host that it was on is refused"
_CODE_BY_REASON_SUFFIX: Final = {
    UNKNOWN_NODE_REASON_SUFFIX: HandshakeRejection.UNKNOWN_NODE,
    NAME_IN_USE_REASON_SUFFIX: HandshakeRejection.NAME_IN_USE,
    HOST_REPLACED_REASON_SUFFIX: HandshakeRejection.HOST_REPLACED,
}
#: The first prefix that matches counts, so a longer prefix precedes a shorter one.
_CODE_BY_REASON_PREFIX: Final = {
    "cluster secret": HandshakeRejection.SECRET,
    "cluster id": HandshakeRejection.CLUSTER_ID,
    "protocol version": HandshakeRejection.PROTOCOL_VERSION,
    "cluster format is": HandshakeRejection.CLUSTER_FORMAT,
    "layouts": HandshakeRejection.LAYOUT,
    "no handshake": HandshakeRejection.NO_HANDSHAKE,
    "its certificate has expired": HandshakeRejection.CERTIFICATE_EXPIRED,
    "its certificate is not valid yet": HandshakeRejection.CERTIFICATE_NOT_YET_VALID,
    "its certificate is": HandshakeRejection.WRONG_CERTIFICATE,
    "it shows no certificate": HandshakeRejection.WRONG_CERTIFICATE,
    "it does not accept this operator": HandshakeRejection.OPERATOR_NOT_ACCEPTED,
    "it does not accept": HandshakeRejection.OWN_CERTIFICATE_NOT_ACCEPTED,
    "the name of its host": HandshakeRejection.UNKNOWN_HOST,
    "one side speaks TLS": HandshakeRejection.TLS_MISMATCH,
    "it takes only TLS": HandshakeRejection.TLS_REQUIRED,
}

#: The hosts of a secure cluster have only their node file.
_OR_NODE_FILE: Final = ", or with its own node file from this cluster"

ADVICE_BY_REJECTION: Final[Mapping[HandshakeRejection, str]] = {
    HandshakeRejection.SECRET: (
        f"start it with the same cluster.secret as the other nodes{_OR_NODE_FILE}"
    ),
    HandshakeRejection.CLUSTER_ID: (
        "its cluster file belongs to another cluster; start it with the same cluster.toml as the "
        f"other nodes{_OR_NODE_FILE}"
    ),
    HandshakeRejection.PROTOCOL_VERSION: (
        "the releases are too far apart; upgrade the older one a release at a time, or stop all "
        "nodes and upgrade them together"
    ),
    HandshakeRejection.CLUSTER_FORMAT: (
        "upgrade it, because the cluster was finalized at a newer format; see docs/operate.md"
    ),
    HandshakeRejection.LAYOUT: (
        "its cluster file has different copies, partitions or nodes; start it with the same "
        f"cluster.toml as the other nodes{_OR_NODE_FILE}"
    ),
    HandshakeRejection.NO_HANDSHAKE: (
        "it hangs, or another program listens on its RPC port; restart it"
    ),
    HandshakeRejection.CERTIFICATE_EXPIRED: (
        "if the clocks are right, issue new certificates with `stele renew`"
    ),
    HandshakeRejection.CERTIFICATE_NOT_YET_VALID: (
        "correct the clock of the side that reports this; if that clock is right, correct the one "
        "on the machine that has ca.key, and run `stele renew`"
    ),
    HandshakeRejection.WRONG_CERTIFICATE: (
        "start it with its own node file from this cluster; if your operator file predates a "
        "rotation, get a new one"
    ),
    HandshakeRejection.OPERATOR_NOT_ACCEPTED: (
        "create a new operator file with `stele --cluster DIR operator new NAME`, on the machine "
        "that has ca.key"
    ),
    HandshakeRejection.OWN_CERTIFICATE_NOT_ACCEPTED: (
        "check its log for the reason; `stele renew` issues new certificates"
    ),
    HandshakeRejection.UNKNOWN_HOST: "add its host name to DNS, or use its IP address",
    HandshakeRejection.TLS_MISMATCH: "start all nodes with node files of the same cluster",
    HandshakeRejection.TLS_REQUIRED: (
        "pass the directory of the secure cluster, as in `stele --cluster DIR status`"
    ),
    HandshakeRejection.UNKNOWN_NODE: (
        "its peers do not know this node; check that all nodes use the same cluster.toml, or node "
        "files of the same cluster"
    ),
    HandshakeRejection.NAME_IN_USE: "two processes use the same node file; stop one of them",
    HandshakeRejection.HOST_REPLACED: (
        "the node was moved to another host; stop it on its former host"
    ),
    HandshakeRejection.OTHER: (
        "check that all nodes use the same cluster.toml, or node files of the same cluster, and "
        "that its ports are correct"
    ),
}


def classify_rejection(reason: str, code: object = None) -> HandshakeRejection:
    """Convert a peer's rejection code to a ``HandshakeRejection``.

    If ``code`` is missing or unknown, the result is inferred from the English text ``reason``.
    """
    with suppress(ValueError):
        return HandshakeRejection(str(code))
    for suffix, rejection in _CODE_BY_REASON_SUFFIX.items():
        if reason.endswith(suffix):
            return rejection
    if "shows the certificate of" in reason:
        return HandshakeRejection.WRONG_CERTIFICATE
    matches = (
        rejection
        for prefix, rejection in _CODE_BY_REASON_PREFIX.items()
        if reason.startswith(prefix)
    )
    return next(matches, HandshakeRejection.OTHER)


def advice_for_rejection(reason: str, code: object = None) -> str:
    """Return advice for a connection that was rejected with this reason and code."""
    return ADVICE_BY_REJECTION[classify_rejection(reason, code)]
