"""The fast path of ``KeyService.get`` at a quorum of two: a peer confirms this node's record.

It has the same steps as an HTTP read at R=2 (``docservice.http.localreads``): the native core's
lookup, ``can_read_locally``, and ``kvnode.coordinator.confirmation``. Without a confirmation, the
get continues as a full read with its original deadline. It is for clients without a session.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

import msgspec

from docservice.keys import KeyQuorums
from docservice.service import Caller, Service
from kvnode import native
from kvnode.admin.metrics.requests import DurationHistogram
from kvnode.model.codec import HEADER_BYTES, encode
from kvnode.model.record import Create, Record
from kvnode.runtime.ports import Clock
from kvnode.runtime.work import SuspendedCoroutine, start
from kvnode.store import LocalReplica, ReadOptions
from kvnode.topology.ids import PartitionId, xor_id_with_tenant_mask

#: This node and one peer.
QUORUM_OF_TWO: Final = 2
#: Receives a command's reply, or None if the command was cancelled.
_OnReply = Callable[[bytes | None], None]


class LocalGetFastPath:
    """Looks up the values of GET commands. It needs the native core and a replica in this process.

    Args:
        encode_value: Returns the protocol's reply for a value.
        histogram: Counts the confirmed commands.
        fall_back: Runs an unconfirmed command as a full read, counts it, and returns its reply.
    """

    def __init__(
        self,
        service: Service,
        local_replica: LocalReplica,
        quorums: KeyQuorums,
        clock: Clock,
        encode_value: Callable[[bytes], bytes],
        histogram: DurationHistogram,
        fall_back: Callable[["PreparedGet", KeyQuorums], Coroutine[Any, Any, bytes]],
    ) -> None:
        self.local_replica, self.fall_back = local_replica, fall_back
        self.quorums, self._encode_value = quorums, encode_value
        self.now_s, self._wall_ms = clock.monotonic_s, clock.wall_ms
        self._timeout_s = service.settings.http.request_timeout_ms / 1000
        self.histograms = [histogram]
        if (metrics := service.store_metrics) is not None:
            self.histograms.append(metrics.local_quorum_histograms["read"][QUORUM_OF_TWO])
        documents = service.documents
        terms = documents.region_tag, documents.purge_delay_min_ms, documents.partitions
        self._read_live = partial(native.core.read_live, Create, *terms)

    def prepare(
        self, caller: Caller, key: str, missing_reply: bytes, started_s: float
    ) -> "PreparedGet | None":
        """Look up a key. Returns None unless its value is small and live in this node's replica."""
        local_replica, documents = self.local_replica, caller.document_service
        database = local_replica.storage.native_database
        if database is None:
            return None
        stored_id: bytes = documents.id_of_key(key)
        live = self._read_live(
            database, documents.native_tenant, self._wall_ms(), (stored_id, b"", b"")
        )
        if live is None or not local_replica.can_read_locally(live[0]):
            return None
        if documents.tenant:
            stored_id = xor_id_with_tenant_mask(stored_id, int.from_bytes(documents.id_mask))
        partition, create, _ = live
        header = encode(stored_id, Record(create))[:HEADER_BYTES]
        return PreparedGet(
            self,
            caller,
            key,
            missing_reply,
            started_s,
            started_s + self._timeout_s,
            (partition, stored_id, header),
            self._encode_value(create.content),
        )


class PreparedGet(msgspec.Struct, eq=False):
    """A GET whose reply may be sent once a peer has confirmed the record."""

    path: LocalGetFastPath
    caller: Caller
    key: str
    #: The reply if the full read finds no value.
    missing_reply: bytes
    started_s: float
    deadline_s: float
    #: The record's partition, stored id and header.
    record: tuple[PartitionId, bytes, bytes]
    reply: bytes
    #: Set only while the command waits for the confirmation.
    _on_reply: _OnReply | None = None
    _full_read: SuspendedCoroutine[bytes] | None = None

    def start(self, done: _OnReply) -> None:
        """Request the confirmation. ``done`` is called once, and never before this returns."""
        self._on_reply, path = done, self.path
        partition, stored_id, header = self.record
        path.local_replica.confirm_with_peer(
            partition, stored_id, header, path.quorums.read, self.deadline_s, self._on_peer_response
        )

    def cancel(self) -> None:
        done, self._on_reply = self._on_reply, None
        if done is not None:
            done(None)
        elif self._full_read is not None:
            self._full_read.cancel()

    def _on_peer_response(self, retry: ReadOptions | None) -> None:
        done, self._on_reply, path = self._on_reply, None, self.path
        if done is None:
            return
        if retry is not None:
            quorums = msgspec.structs.replace(path.quorums, read=retry)
            self._full_read = start(path.fall_back(self, quorums), done)
            return
        if (account := self.caller.quota_account) is not None:
            account.charge(len(self.reply))
        duration_s = path.now_s() - self.started_s
        for histogram in path.histograms:
            histogram.add(duration_s)
        done(self.reply)
