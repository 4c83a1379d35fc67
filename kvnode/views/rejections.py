"""The codes with which a peer rejects a connection, and the fix for each.

Nodes send the code together with an English reason (``kvnode/rpc/PROTOCOL.md``). Release 0.1.0 has
no codes, and recognises a rejection by the text of its reason. The texts below are therefore part
of the protocol: nodes must keep sending and recognising them.
"""

from collections.abc import Mapping
from contextlib import suppress
from enum import StrEnum, auto
from typing import Final


class Rejection(StrEnum):
    """The reason code of a rejected connection.

    Nodes send each member's name in lower case, so the members must never be renamed.
    """

    #: The two sides have different cluster secrets.
    SECRET = auto()
    #: The two sides belong to different clusters.
    CLUSTER_ID = auto()
    #: The two releases have no RPC protocol version in common.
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


#: Suffixes that identify three rejections by their English reason. Released nodes match them.
UNKNOWN_NODE_SUFFIX: Final = "is no node that is known here"
NAME_IN_USE_SUFFIX: Final = "is connected already, by another process of that name"
HOST_REPLACED_SUFFIX: Final = "now, and the host that it was on is refused"
_CODE_BY_REASON_SUFFIX: Final = {
    UNKNOWN_NODE_SUFFIX: Rejection.UNKNOWN_NODE,
    NAME_IN_USE_SUFFIX: Rejection.NAME_IN_USE,
    HOST_REPLACED_SUFFIX: Rejection.HOST_REPLACED,
}
#: The first prefix that matches counts, so a longer prefix precedes a shorter one.
_CODE_BY_REASON_PREFIX: Final = {
    "cluster secret": Rejection.SECRET,
    "cluster id": Rejection.CLUSTER_ID,
    "protocol version": Rejection.PROTOCOL_VERSION,
    "cluster format is": Rejection.CLUSTER_FORMAT,
    "layouts": Rejection.LAYOUT,
    "no handshake": Rejection.NO_HANDSHAKE,
    "its certificate has expired": Rejection.CERTIFICATE_EXPIRED,
    "its certificate is not valid yet": Rejection.CERTIFICATE_NOT_YET_VALID,
    "its certificate is": Rejection.WRONG_CERTIFICATE,
    "it shows no certificate": Rejection.WRONG_CERTIFICATE,
    "it does not accept this operator": Rejection.OPERATOR_NOT_ACCEPTED,
    "it does not accept": Rejection.OWN_CERTIFICATE_NOT_ACCEPTED,
    "the name of its host": Rejection.UNKNOWN_HOST,
    "one side speaks TLS": Rejection.TLS_MISMATCH,
    "it takes only TLS": Rejection.TLS_REQUIRED,
}

REMEDIES: Final[Mapping[Rejection, str]] = {
    Rejection.SECRET: "start it with the same cluster.secret as the other nodes",
    Rejection.CLUSTER_ID: (
        "its cluster file belongs to another cluster; start it with the same cluster.toml as the "
        "other nodes"
    ),
    Rejection.PROTOCOL_VERSION: (
        "the releases are too far apart; upgrade the older one, a release at a time"
    ),
    Rejection.CLUSTER_FORMAT: (
        "upgrade it, because the cluster was finalized at a newer format; see docs/upgrade.md"
    ),
    Rejection.LAYOUT: (
        "its cluster file has different copies, partitions or nodes; start it with the same "
        "cluster.toml as the other nodes"
    ),
    Rejection.NO_HANDSHAKE: "it hangs, or another program listens on its RPC port; restart it",
    Rejection.CERTIFICATE_EXPIRED: "issue new certificates with `stele renew`",
    Rejection.CERTIFICATE_NOT_YET_VALID: "correct its clock, and check that NTP is running",
    Rejection.WRONG_CERTIFICATE: "start it with its own node file from this cluster",
    Rejection.OPERATOR_NOT_ACCEPTED: (
        "create a new operator file with `stele operator new NAME`, on the machine that has ca.key"
    ),
    Rejection.OWN_CERTIFICATE_NOT_ACCEPTED: (
        "check its log for the reason; `stele renew` issues new certificates"
    ),
    Rejection.UNKNOWN_HOST: "add its host name to DNS, or use its IP address",
    Rejection.TLS_MISMATCH: "start all nodes with node files of the same cluster",
    Rejection.TLS_REQUIRED: (
        "pass the directory of the secure cluster, as in `stele --cluster DIR status`"
    ),
    Rejection.UNKNOWN_NODE: (
        "its peers do not know this node; check that all nodes use the same cluster.toml"
    ),
    Rejection.NAME_IN_USE: "two processes use the same node file; stop one of them",
    Rejection.HOST_REPLACED: "the node was moved to another host; stop it on its former host",
    Rejection.OTHER: (
        "check that all nodes use the same cluster.toml, and that its ports are correct"
    ),
}


def classify_rejection(reason: str, code: object = None) -> Rejection:
    """Convert a peer's rejection code to a ``Rejection``.

    If ``code`` is missing or unknown, the result is inferred from the English text ``reason``.
    """
    with suppress(ValueError):
        return Rejection(str(code))
    for suffix, rejection in _CODE_BY_REASON_SUFFIX.items():
        if reason.endswith(suffix):
            return rejection
    if "shows the certificate of" in reason:
        return Rejection.WRONG_CERTIFICATE
    matches = (
        rejection
        for prefix, rejection in _CODE_BY_REASON_PREFIX.items()
        if reason.startswith(prefix)
    )
    return next(matches, Rejection.OTHER)


def remedy(reason: str, code: object = None) -> str:
    """Return advice for a connection that was rejected with this reason and code."""
    return REMEDIES[classify_rejection(reason, code)]
