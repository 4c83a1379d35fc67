"""Tracks recent handshake failures and their reasons, so that they can be shown to operators.

Without this information, a rejected node would merely appear to have no peers. A failure is no
longer shown once it stops recurring. Peers redial within seconds, so a lasting problem recurs
quickly.
"""

from math import inf
from typing import Final, NamedTuple

from kvnode.runtime.log import LogRateLimiter
from kvnode.views.rejections import HandshakeRejection
from kvnode.views.releases import OLDEST_PEER_RELEASE

#: How long a rejection is shown to operators. If the problem persists, the peer redials and is
#: rejected again within this time.
REJECTION_TTL_S: Final = 10.0
#: The minimum interval between log lines for the same rejection.
REPEAT_LOG_INTERVAL_S: Final = 60.0
#: The limit on tracked names, because an unauthenticated peer can claim any name.
_TRACKED_PEERS_MAX: Final = 256


class ConnectionRejection(NamedTuple):
    """The rejection of a connection: a reason for operators, and a code for programs.

    The REFUSED message carries both fields.
    """

    reason: str
    code: HandshakeRejection

    @property
    def is_node_name_rejection(self) -> bool:
        """Whether a node was rejected because its name is unknown or belongs to another host."""
        return self.code in (
            HandshakeRejection.UNKNOWN_NODE,
            HandshakeRejection.NAME_IN_USE,
            HandshakeRejection.HOST_REPLACED,
        )


def outdated_peer_rejection(peer: str, supported: int, required: int) -> ConnectionRejection:
    """Build the rejection of a peer whose release does not support the cluster format."""
    reason = (
        f"cluster format is {required} since `stele upgrade finalize`, and the release of {peer} "
        f"supports only {supported}: upgrade {peer}"
    )
    return ConnectionRejection(reason, HandshakeRejection.CLUSTER_FORMAT)


def too_old_peer_rejection(peer: str) -> ConnectionRejection:
    """Build the rejection of a peer whose release is older than OLDEST_PEER_RELEASE."""
    reason = (
        f"{peer} runs a release before {OLDEST_PEER_RELEASE}: upgrade all nodes to "
        f"{OLDEST_PEER_RELEASE} first, or stop them all and upgrade them together (see "
        "docs/reference/upgrading.md#from-an-earlier-release)"
    )
    # Older releases know this code, and advise an upgrade of one release at a time for it.
    return ConnectionRejection(reason, HandshakeRejection.PROTOCOL_VERSION)


class _TrackedRejection(NamedTuple):
    rejection: ConnectionRejection
    recorded_at_s: float = -inf
    #: The reason that was last logged, and when.
    last_logged_reason: str = ""
    last_logged_at_s: float = -inf


class RecentRejections:
    """The latest handshake failure of each peer, with rate-limited logging."""

    def __init__(self) -> None:
        self._entries_by_peer: dict[str, _TrackedRejection] = {}
        self._log_sampler = LogRateLimiter(per_s=1)

    def record_and_should_log(self, peer: str, refusal: ConnectionRejection, now_s: float) -> bool:
        """Record a failed handshake, and return whether it should be logged.

        Args:
            peer: The node that was dialled, or the name that the peer claims; empty if neither is
                known.
        """
        before, reason = self._entries_by_peer.pop(peer, _TrackedRejection(refusal)), refusal.reason
        is_new = (
            reason != before.last_logged_reason
            or now_s - before.last_logged_at_s >= REPEAT_LOG_INTERVAL_S
        )
        is_logged = is_new and self._log_sampler.try_admit_event(now_s) is not None
        logged, last_logged_at_s = (
            (reason, now_s) if is_logged else (before.last_logged_reason, before.last_logged_at_s)
        )
        self._entries_by_peer[peer] = _TrackedRejection(refusal, now_s, logged, last_logged_at_s)
        if len(self._entries_by_peer) > _TRACKED_PEERS_MAX:
            del self._entries_by_peer[next(iter(self._entries_by_peer))]
        return is_logged

    def mark_resolved(self, peer: str) -> None:
        """Mark a peer's rejection as obsolete, because its handshake has succeeded."""
        if peer in self._entries_by_peer:
            self._entries_by_peer[peer] = self._entries_by_peer[peer]._replace(recorded_at_s=-inf)

    def unexpired_rejections_by_peer(self, now_s: float) -> dict[str, ConnectionRejection]:
        """Return each peer's latest rejection, if it happened within the last REJECTION_TTL_S."""
        known = self._entries_by_peer.items()
        return {
            peer: entry.rejection
            for peer, entry in known
            if now_s - entry.recorded_at_s < REJECTION_TTL_S
        }
