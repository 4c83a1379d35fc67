"""A GET at a quorum of two, which waits for a peer's confirmation without a coroutine.

That is the Redis port's usual read, and a coroutine would add a future and an iteration of the
event loop to it. ``docservice.operations.reads`` has chosen this path.
"""

from collections.abc import Callable, Coroutine
from typing import Any

import msgspec

from docservice.operations.reads import PendingRead
from docservice.quotas import QuotaAccount
from docservice.redis.replies import bulk_string
from kvnode.runtime.work import SuspendedCoroutine, start

#: Receives a command's reply, or None if the command was cancelled.
_OnReply = Callable[[bytes | None], None]


class PreparedGet(msgspec.Struct, eq=False):
    """A GET whose reply may be sent once a peer has confirmed the record."""

    read: PendingRead
    #: The reply if the full read finds no value.
    missing_reply: bytes
    quota_account: QuotaAccount | None
    started_s: float
    #: Charges and counts the reply of a confirmed GET.
    count: Callable[[PreparedGet, bytes], None]
    #: Finishes an unconfirmed GET as a full read, counts it, and returns its reply.
    resume: Callable[[PreparedGet], Coroutine[Any, Any, bytes]]
    #: Set only while the command waits for the confirmation.
    _on_reply: _OnReply | None = None
    _full_read: SuspendedCoroutine[bytes] | None = None

    def start(self, done: _OnReply) -> None:
        """Request the confirmation. ``done`` is called once, and never before this returns."""
        self._on_reply = done
        self.read.confirm(self._on_peer_response)

    def cancel(self) -> None:
        done, self._on_reply = self._on_reply, None
        if done is not None:
            done(None)
        elif self._full_read is not None:
            self._full_read.cancel()

    def _on_peer_response(self, is_confirmed: bool) -> None:
        done, self._on_reply = self._on_reply, None
        if done is None:
            return
        if not is_confirmed:
            self._full_read = start(self.resume(self), done)
            return
        assert self.read.unconfirmed is not None
        reply = bulk_string(self.read.unconfirmed.content)
        self.count(self, reply)
        done(reply)
