"""One key with competing clients, and control over each step of its elections."""

import asyncio

from msgspec.structs import replace

from docservice.operations.keys import KeyNotFound, redis_quorums
from docservice.outcomes import CreateSuccess
from kvnode.errors import (
    IdempotencyKeyDeleted,
    IdempotencyKeyReused,
    RejectedByRegion,
    Unavailable,
    WriteTimeout,
)
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from kvnode.rpc.connection import RpcFailure
from kvnode.rpc.operations import Op
from kvnode.topology.ids import partition_of
from kvnode.topology.settings import DocumentSettings
from tests.simulation.checker.history import NoAnswer
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import settings_of
from tests.simulation.support.repairs import UNREPAIRED

OWNERS = A1, A2, A3 = "a1", "a2", "a3"
ELECTION = (Op.PREPARE, Op.ACCEPT, Op.ACCEPT_FIRST, Op.MERGE)
#: Long enough for a few messages and commits.
STEP_S = 0.1
#: Long enough for a request's claim on a key to time out.
CLAIM_S = 0.6
#: After its start, a node confirms its reads with a peer for up to this long.
CAUGHT_UP_S = 10.0
_OUTCOMES = {
    IdempotencyKeyReused: "exists",
    IdempotencyKeyDeleted: "deleted",
    Unavailable: "unavailable",
    RejectedByRegion: "unavailable",
    WriteTimeout: "unknown",
    NoAnswer: "unknown",
}


def reusing(settings):
    return replace(settings, documents=DocumentSettings(reuse_deleted_keys=True))


FIVE = reusing(settings_of(5, **UNREPAIRED))


class Key:
    """One key, its clients, and control over the nodes' requests."""

    def __init__(self, cluster, name=None):
        self.cluster = cluster
        self.name = name or cluster.key_of(*OWNERS)
        self.id = id_of_key(self.name)
        self.quorums = redis_quorums(cluster.settings)
        #: By (sender, operation, receiver): the requests that are held, or None to lose them.
        self._rules = {}
        for node in cluster.nodes:
            self.control(node)

    def control(self, node):
        transport = self.cluster.nodes[node].serving.transport
        request = transport.request

        def controlled(peer, op, *rest):
            if (node, op, peer) not in self._rules:
                request(peer, op, *rest)
            elif (held := self._rules[node, op, peer]) is not None:
                held.append(lambda: request(peer, op, *rest))
            else:
                lost = RpcFailure("unreachable", "lost", may_have_executed=False)
                self.cluster.loop.call_soon(rest[-1], lost)

        transport.request = controlled

    def lose(self, sender, ops, *receivers):
        self._rules |= {(sender, op, peer): None for op in ops for peer in receivers}

    def hold(self, sender, ops, *receivers):
        self._rules |= {(sender, op, peer): [] for op in ops for peer in receivers}

    async def release(self, sender=None, ops=ELECTION):
        for rule in [rule for rule in self._rules if sender in (None, rule[0]) and rule[1] in ops]:
            for send in self._rules.pop(rule) or ():
                if self.cluster.nodes[rule[0]].process.running:
                    self.cluster.loop.spawn(self.cluster.nodes[rule[0]].process, call_now(send))
        await asyncio.sleep(STEP_S)

    async def set(self, via, value, quorums=None, *, create_only=True, **how):
        quorums = quorums or self.quorums
        try:
            result = await self.cluster.put(
                via, self.name, value, quorums, create_only=create_only, **how
            )
        except tuple(_OUTCOMES) as error:
            return _OUTCOMES[type(error)]
        return "created" if isinstance(result, CreateSuccess) else "unchanged"

    async def start_set(self, via, value, wait_s=CLAIM_S + STEP_S, **how):
        """Start a set, and return its task once it is stuck and has lost its claim."""
        task = asyncio.ensure_future(self.set(via, value, timeout_s=TAKE_TIMEOUT_MAX_S, **how))
        await asyncio.sleep(wait_s)
        return task

    async def abandon(self, via, value, *, voters, commit_to=(), **how):
        """Have a coordinator fail after it has reached only these replicas."""
        owners = self.cluster.owners(self.id)
        for owner in owners:
            # A repair would spread the record.
            self.lose(owner, [Op.COMPARE], *owners)
        self.hold(via, [Op.ACCEPT], *(node for node in owners if node not in voters))
        self.hold(via, [Op.MERGE], *(node for node in owners if node not in commit_to))
        task = await self.start_set(via, value, **how)
        self.cluster.kill(via)
        assert await task == "unknown"
        self._rules = {rule: held for rule, held in self._rules.items() if rule[0] != via}
        await self.cluster.restart(via)
        self.control(via)

    async def get(self, via, quorums=None, **how):
        return await _value(self.cluster.get(via, self.name, quorums or self.quorums, **how))

    async def take(self, via, **how):
        return await _value(self.cluster.take_key(via, self.name, **how))

    def first_node_of_document_service(self):
        partition = partition_of(self.id, self.cluster.ring.partitions)
        return self.cluster.docs._client._placement.read_plan(partition, sloppy=True)[0].node

    def voters(self):
        return [
            machine.name
            for machine in self.cluster.alive()
            if self.id in machine.serving.replica.votes.open
        ]


async def call_now(function):
    """Call a function in a coroutine, which a node's process can run."""
    function()


async def _value(request):
    try:
        return (await request).stored_document.content.decode()
    except KeyNotFound:
        return None
