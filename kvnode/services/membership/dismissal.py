"""``Dismissal``: ends a node whose name belongs to another host by now, or to nobody.

Rules
-----
1. When a lost node is replaced on another host, an operator's word says where it is from then on
   (``kvnode.replica.access``). A node that hears such a word, newer than its own file, was
   replaced. It keeps the word for its next start.
2. It then coordinates no writes and believes none of its records, and soon it ends. Before that it
   lets its peers refuse it: they may know a newer word, by which it is the right host after all.
3. A node is also dismissed if peers refuse it for its name, and it has been without any link for
   ISOLATION_TIMEOUT_S.
   Then a second process runs with its file, or its region has forgotten it. That may
   change, so it is not kept.
4. Before it ends it gives others the writes that it has acknowledged and they lack.

A node that was replaced while it was cut off can't know, and serves what it has.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from kvnode.errors import CannotStart
from kvnode.replica.access import AccessRegistry
from kvnode.security.certificates import Certificates
from kvnode.security.identity import Place
from kvnode.services.context import Component, ServiceContext

#: How long a node that was replaced goes on once it has reached a peer, and without one.
EXIT_DELAY_S: Final = 1.0
ISOLATION_TIMEOUT_S: Final = 10.0


class Dismissal(Component):
    """Finds out whether this node's name is still its own; only certificates can say that."""

    def __init__(
        self,
        context: ServiceContext,
        book: AccessRegistry,
        certificates: Certificates | None,
        *,
        fence_all: Callable[[], None],
    ) -> None:
        super().__init__(context)
        self._book = book
        self._fence_all = fence_all
        self._certificates = certificates
        #: Why this node may not serve, and what to do; empty if it may.
        self.reason = ""
        self._dismissed_s = inf
        book.changed.append(self.check_replaced)
        self._rejected_since_s = inf

    def check_replaced(self) -> None:
        """Look up whether this node was replaced: at its start, and when the book has changed."""
        own = self._context.own
        if self._certificates is None:
            return
        at = self._book.successor(own.id, Place((own.host,), self._certificates.issued_at_s))
        self._set_reason(
            f"{own.id} was replaced and is at {at.host} now, not here: keep it off on this host "
            f"(`systemctl disable --now stele`), or bring it back here by "
            f"`stele replace {own.id}={own.host}`"
            if at is not None
            else ""
        )

    def exit_if_dismissed(self) -> None:
        """End this node if it is time. To be called all the time. Raises CannotStart."""
        now_s = self._clock.monotonic_s()
        if self.reason:
            reached = self._transport.linked_peers() or self._transport.refused
            if now_s - self._dismissed_s >= (EXIT_DELAY_S if reached else ISOLATION_TIMEOUT_S):
                raise CannotStart(self.reason)
        elif not (refusal := self._name_rejection()):
            self._rejected_since_s = inf
        else:
            self._rejected_since_s = min(self._rejected_since_s, now_s)
            if now_s - self._rejected_since_s >= ISOLATION_TIMEOUT_S:
                self._set_reason(
                    f"no other node takes this one: {refusal}; keep it off on this host, unless "
                    f"`stele status` misses {self._node}"
                )
                raise CannotStart(self.reason)

    def _name_rejection(self) -> str:
        """Why all peers that answer refuse this node for its name; empty if they don't."""
        # Peers need not know a node that is no member of its region.
        is_member = self._node in self._rings.layouts[self._region].ids
        if not is_member or self._transport.linked_peers():
            return ""
        refusals = self._transport.refused.values()
        return next((refusal.reason for refusal in refusals if refusal.is_about_name), "")

    def _set_reason(self, reason: str) -> None:
        before, self.reason = self.reason, reason
        if reason and not before:
            self._dismissed_s = self._clock.monotonic_s()
            self._context.allow_writes(False)
            self._fence_all()
            self._log.warning("node.dismissed", reason=reason)
