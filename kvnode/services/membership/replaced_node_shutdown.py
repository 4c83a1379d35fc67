"""``ReplacedNodeShutdown`` stops a node whose id has moved to another host or is no longer in use.

Rules
-----
1. When an operator replaces a lost node on another host, the node's new address is recorded in the
   access registry (``kvnode.state.registry``). A node knows that it was replaced when it receives
   such an entry for its own id, and the entry is newer than its certificate. It stores the entry,
   so it still knows after a restart.
2. A replaced node stops coordinating writes and serving its partitions, and soon exits. Before it
   exits, it tries to connect to its peers, for two reasons. The peers can then tell the operator
   that the old host is running. A peer may also have a newer entry that moves the node back to this
   host.
3. A node also exits if its peers reject its id and it has had no connection for
   EXIT_DELAY_WITHOUT_PEERS_S. This happens if a second process is running with the same node file,
   or if the node was removed from its region. Either cause can go away, so the node does not record
   the rejection on disk.
4. Whether it was replaced or rejected, the node may hold hints for acknowledged writes that other
   nodes lack. It delivers them before it exits (``kvnode.node``).

A node that is replaced during a network partition can't know it, and keeps serving its data. The
writes that it accepts reach the cluster once it can contact another node.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from kvnode.errors import CannotStart
from kvnode.security.certificates import Certificates
from kvnode.security.identity import HostIdentity
from kvnode.services.context import ServiceBase, ServiceContext
from kvnode.state.registry import ClusterRegistry

#: How long a replaced node keeps running if it has reached a peer.
REPLACED_NODE_EXIT_DELAY_S: Final = 1.0
#: How long a replaced or rejected node keeps running without a connection to any peer.
EXIT_DELAY_WITHOUT_PEERS_S: Final = 10.0


class ReplacedNodeShutdown(ServiceBase):
    """Stops this node if it was replaced by another host, or if its peers reject its id.

    A replacement is detected only with TLS, because the check compares the time of the replacement
    with the issue time of the node's certificate.
    """

    def __init__(
        self,
        context: ServiceContext,
        registry: ClusterRegistry,
        certificates: Certificates | None,
        *,
        fence_all: Callable[[], None],
    ) -> None:
        super().__init__(context)
        self._access_registry = registry
        self._fence_all_partitions = fence_all
        self._certificates = certificates
        #: The reason for the dismissal and its remedy, or empty if this node may serve.
        self.reason = ""
        self._dismissed_at_s = inf
        registry.change_callbacks.append(self.check_if_node_was_replaced)
        self._id_rejected_since_s = inf

    def check_if_node_was_replaced(self) -> None:
        """Check whether an operator has moved this node's id to another host.

        This runs at start-up, and whenever the access registry changes.
        """
        own = self._context.node_settings
        if self._certificates is None:
            return
        successor = self._access_registry.node_address_if_moved(
            own.id, HostIdentity((own.host,), self._certificates.issued_at_s)
        )
        self._set_exit_reason_and_stop_serving(
            f"{own.id} was replaced and now runs on {successor.host}; disable it on this host "
            f"(`systemctl disable --now stele`), or move it back here with "
            f"`stele replace {own.id}={own.host}`"
            if successor is not None
            else ""
        )

    def exit_if_replaced_or_rejected(self) -> None:
        """Raise CannotStart if this node was replaced or its peers keep rejecting its id.

        The node calls this periodically. The error is raised only after a short delay, during which
        the node tries to reach its peers (module rules 2 and 3).
        """
        now_s = self._clock.monotonic_s()
        if self.reason:
            reached = (
                self._transport.peers_with_open_connection() or self._transport.handshake_failures
            )
            if now_s - self._dismissed_at_s >= (
                REPLACED_NODE_EXIT_DELAY_S if reached else EXIT_DELAY_WITHOUT_PEERS_S
            ):
                raise CannotStart(self.reason)
        elif not (rejection := self._node_id_rejection_reason()):
            self._id_rejected_since_s = inf
        else:
            self._id_rejected_since_s = min(self._id_rejected_since_s, now_s)
            if now_s - self._id_rejected_since_s >= EXIT_DELAY_WITHOUT_PEERS_S:
                self._set_exit_reason_and_stop_serving(
                    f"its peers reject this node: {rejection}; disable it on this host, unless "
                    f"`stele status` shows {self._node} as down"
                )
                raise CannotStart(self.reason)

    def _node_id_rejection_reason(self) -> str:
        """Return the message with which a peer rejected this node's id.

        Returns "" if no peer has done so, or if any peer is connected.
        """
        # A node that is not a member yet, or whose region retires, may be unknown to its peers.
        is_member = self._node in self._rings.layouts[self._region].ids
        is_member &= not self._node_state.region_states.is_own_region_closed
        if not is_member or self._transport.peers_with_open_connection():
            return ""
        refusals = self._transport.handshake_failures.values()
        return next((refusal.reason for refusal in refusals if refusal.is_node_name_rejection), "")

    def _set_exit_reason_and_stop_serving(self, reason: str) -> None:
        before, self.reason = self.reason, reason
        if reason and not before:
            self._dismissed_at_s = self._clock.monotonic_s()
            self._context.set_writes_allowed(False)
            self._fence_all_partitions()
            self._log.warning("node.dismissed", reason=reason)
