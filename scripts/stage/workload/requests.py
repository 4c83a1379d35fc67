"""Sends requests of any kind, and records each as an operation of the history."""

import asyncio
import random
import time
from collections.abc import Iterator, Sequence
from typing import Final

from scripts.stage.workload import kinds
from scripts.stage.workload.connections import Connections, NoResponse, NotSent
from scripts.stage.workload.history import (
    MARK_BYTES,
    UNKNOWN_REGION,
    Document,
    Effect,
    Operation,
    Quorum,
    Result,
    Secret,
    value_of,
)
from scripts.stage.workload.kinds import Call, Content, Kind, Reply, Trait
from scripts.stage.workload.target import Target

#: The history uses a monotonic clock, shifted so that it is comparable between processes.
_EPOCH_S: Final = time.time() - time.monotonic()


def new_document(tenant: str, region: str, *, has_key: bool) -> Document:
    """Return an unused name, which is unique even among workloads that share a cluster."""
    return Document(tenant, f"stage-{random.getrandbits(64):016x}", has_key, region)


def new_secret(tenant: str, region: str) -> Document:
    """Return a secret that has yet to be created."""
    document = new_document(tenant, region, has_key=False)
    document.secret = Secret()
    return document


def new_content(size: int, *, is_binary: bool = False) -> bytes:
    """Return ``size`` bytes that start with a new mark."""
    rest = size - MARK_BYTES
    padding = random.randbytes(rest).hex().encode()
    if is_binary:
        padding = b"\xff\x00" + random.randbytes(rest)
    return b"MARK%024x%b" % (random.getrandbits(96), padding[:rest])


def _traits_of(sent: Content, reply: Reply) -> Iterator[Trait]:
    """Yield the traits of a request's content. Its form counts only once it has been read back."""
    if sent.ttl_s:
        yield kinds.TTL
    if sent.subjects and sent.data:
        yield kinds.SUBJECTS
    if reply.data and not reply.data.isascii():
        yield kinds.BINARY
    if reply.media_type:
        yield kinds.MEDIA_TYPE


class Requests:
    """Sends requests to a target. It must be created on the event loop."""

    def __init__(self, target: Target) -> None:
        self.connect(target)
        #: The names of the kinds and traits that have succeeded at least once.
        self.succeeded: set[str] = set()
        self._unreported: list[Operation] = []

    def connect(self, target: Target) -> None:
        """Send all further requests to a target. Close any earlier connections first."""
        self.target = target
        self.connections = {
            (tenant, region): Connections(target, tenant, region)
            for tenant in target.tenants
            for region in target.http
        }

    async def aclose(self) -> None:
        await asyncio.gather(*(connections.close() for connections in self.connections.values()))

    def supports(self, entry: Kind | Trait) -> bool:
        return not entry.needs.unmet_by(self.target)

    def new_operations(self) -> list[Operation]:
        """Return the operations that have ended since the previous call."""
        operations, self._unreported = self._unreported, []
        return operations

    async def send(
        self,
        kind: Kind,
        calls: Sequence[Call],
        region: str,
        *traits: Trait,
        session: str = "",
        is_final: bool = False,
    ) -> list[Operation]:
        """Send one request for documents of one tenant, and return an operation for each."""
        connections = self.connections[calls[0].document.tenant, region]
        started_s = _EPOCH_S + time.monotonic()
        try:
            replies = await kind.send(connections, calls)
        except (NotSent, NoResponse) as error:
            result = Result.NOT_APPLIED if isinstance(error, NotSent) else Result.UNKNOWN
            replies = [Reply(result, detail=str(error))] * len(calls)
        ended_s = _EPOCH_S + time.monotonic()
        operations = []
        for (document, content), reply in zip(calls, replies, strict=True):
            document.id = document.id or reply.id
            if reply.secret is not None:
                document.secret = Secret(reply.secret.ticket, reply.secret.handle, ended_s)
            data, media_type = reply.data, reply.media_type
            if kind.effect is Effect.CREATE:
                data, media_type = content.data, "" if kind.needs.redis else content.media_type
            all_traits = [*traits, *_traits_of(content, reply)]
            all_traits += [kinds.IN_SESSION] if session else []
            all_traits += [kinds.OTHER_REGION] if region != document.region else []
            operation = Operation(
                kind=kind.name,
                effect=kind.effect,
                document=document,
                region=self._region_of(kind, reply, region),
                started_s=started_s,
                ended_s=ended_s,
                result=self._result_of(kind, reply),
                quorum=self._quorum_of(kind, reply),
                is_safe=kind.is_safe_on(self.target),
                may_have_failed_over=kind.may_fail_over(self.target),
                has_single_copy=reply.has_single_copy,
                value="" if data is None else value_of(data),
                media_type=media_type,
                ttl_s=content.ttl_s,
                subjects=content.subjects,
                is_put=kind.is_put,
                is_withdrawal=kind.is_withdrawal,
                status=reply.status,
                session=session,
                is_final=is_final,
                traits=tuple(trait.name for trait in all_traits),
                detail=reply.detail,
            )
            if operation.result is Result.OK:
                self.succeeded.update((kind.name, *operation.traits))
            operations.append(operation)
        self._unreported += operations
        return operations

    def _quorum_of(self, kind: Kind, reply: Reply) -> Quorum:
        if kind.is_safe_on(self.target) and kind.effect is Effect.CREATE and not kind.by_key:
            # It needs two nodes, which may be fallback nodes in a larger region.
            has_majority = self.target.has_three_nodes and not reply.has_single_copy
            return Quorum.REGION if has_majority else Quorum.WEAK
        return kind.quorum_on(self.target)

    def _region_of(self, kind: Kind, reply: Reply, addressed: str) -> str:
        target = self.target
        may_fail_over = target.load_balancer and len(target.http) > 1 and not kind.needs.redis
        is_unknown = may_fail_over and self._result_of(kind, reply) is Result.UNKNOWN
        return reply.region or (UNKNOWN_REGION if is_unknown else addressed)

    def _result_of(self, kind: Kind, reply: Reply) -> Result:
        # Behind a load balancer, a response describes only the last of several attempts.
        is_sent_once = kind.needs.redis or kind.is_exclusive or kind.effect is Effect.TAKE
        is_sent_once |= kind.is_put and self.target.reuses_deleted_keys
        if self.target.load_balancer and not is_sent_once and reply.result is Result.NOT_APPLIED:
            return Result.UNKNOWN
        return reply.result
