"""Remembers peers with which a handshake has failed, and why.

Such a failure does not pass by itself. Without a message the node would only seem to have no peers.
A peer dials again within seconds, so a reason that was not heard again for a while no longer holds.
"""

from math import inf
from typing import Final, NamedTuple

from kvnode.log import Sampler

#: How reasons end that are about the other side's name. They stand behind it.
UNKNOWN: Final = "is no node that is known here"
TAKEN: Final = "is connected already, by another process of that name"
REPLACED: Final = "now, and the host that it was on is refused"

#: How long a reason holds. A peer dials and is refused again in less time.
REJECTION_TTL_S: Final = 10.0
#: The same reason is logged once in this time.
LOG_AGAIN_S: Final = 60.0
#: How many names are remembered. A stranger may claim any name.
_PEERS_MAX: Final = 256


def is_name_rejection(reason: str) -> bool:
    """Return whether a peer refuses a node because its name is another one's, or nobody's."""
    return reason.endswith((UNKNOWN, TAKEN, REPLACED))


def outdated_release(peer: str, supported: int, required: int) -> str:
    """Return the reason for refusing a peer whose release can't use the cluster's format."""
    return (
        f"cluster format is {required} since `stele upgrade finalize`, and the release of {peer} "
        f"supports only {supported}: upgrade {peer}"
    )


class _Refused(NamedTuple):
    reason: str = ""
    noted_s: float = -inf
    #: The reason that was logged last, and when.
    told: str = ""
    told_s: float = -inf


class RecentRejections:
    def __init__(self) -> None:
        self._peers: dict[str, _Refused] = {}
        self._lines = Sampler(per_s=1)

    def note(self, peer: str, reason: str, now_s: float) -> bool:
        """Note a failed handshake. Returns whether it should be logged.

        Args:
            peer: The node that this side has dialled, or the name that the other side claims; empty
                if neither is known.
        """
        before = self._peers.pop(peer, _Refused())
        is_news = reason != before.told or now_s - before.told_s >= LOG_AGAIN_S
        is_told = is_news and self._lines.admit(now_s) is not None
        told, told_s = (reason, now_s) if is_told else (before.told, before.told_s)
        self._peers[peer] = _Refused(reason, now_s, told, told_s)
        if len(self._peers) > _PEERS_MAX:
            del self._peers[next(iter(self._peers))]
        return is_told

    def forget(self, peer: str) -> None:
        if peer in self._peers:
            self._peers[peer] = self._peers[peer]._replace(noted_s=-inf)

    def current(self, now_s: float) -> dict[str, str]:
        known = self._peers.items()
        return {peer: one.reason for peer, one in known if now_s - one.noted_s < REJECTION_TTL_S}
