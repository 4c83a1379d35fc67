"""Hosts that were lost and replaced come back, with their old node file and disk.

Rules
-----
1. The successor has the machine of the node's name. So its address is announced before the former
   host starts, as ``stele replace`` does, but other nodes may hear of it much later.
2. A former host is cut off from some of the others at first, or from all, and accepts creates. When
   it can reach them it must exit by itself. By then the replicas must have every write that it
   acknowledged.
3. It meets no node that has not heard of its successor. Neither could know, and in a small cluster
   they are a majority (docs/regions.md).
4. Its service manager starts it again, so what it could not hand over waits until then.
5. A host that comes back and is left out by the plan draws the same random numbers and takes the
   same time (``plan``).
"""

import asyncio

import msgspec

from docservice.creation import NewDocument
from docservice.outcomes import CreateSuccess
from docservice.sessions.session import Session
from docservice.tenants import DEFAULT_TENANT
from kvnode.errors import CannotStart
from kvnode.storage.keys import ACCESS_CONTROL_PREFIX
from kvnode.store import WriteOptions
from kvnode.views.nodes import NodeAddress
from tests.simulation.checker.history import Kind, NoAnswer
from tests.simulation.clients import TIMEOUT_S
from tests.simulation.labels import Label
from tests.simulation.machine import NodeMachine
from tests.simulation.plan import Trouble
from tests.simulation.ports import START_MS

#: The name prefix of a node's former host.
FORMER = "former-"
_QUIET_S = (0.1, 4.0)
_LATER_S = (0.0, 6.0)
_CUT_OFF_S = (0.0, 12.0)
#: A node that no peer rejects runs for 10 s, hands off hints for as long, and waits for peers.
_ENDS_S = 40.0
_CREATES = (1, 12)
#: By then an address change is on the disks of all reachable nodes.
_SPREADS_S = 0.2
_WEEK_S = 7 * 86_400


class FormerHost(NodeMachine):
    """A host that was replaced. Its disk is not watched, and does not count as a copy."""

    def __init__(self, cluster, name, values):
        successor = cluster.nodes[name]
        own = msgspec.structs.replace(successor.own, host=f"{FORMER}{name}")
        nodes = [own if one.id == name else one for one in cluster.settings.node]
        super().__init__(
            cluster.loop,
            msgspec.structs.replace(cluster.settings, node=tuple(nodes)),
            successor.rings,
            own,
            lambda *_: None,
            lambda _: None,
        )
        self.secure(START_MS / 1000 - _WEEK_S)
        self.disk.replace(values)
        self._cluster = cluster
        self.successor = name
        #: Why it has ended; empty while it has not.
        self.ended_for = ""

    async def main(self, entropy):
        """Run until the node exits by itself, and shut it down as ``kvnode.__main__`` does."""
        try:
            await super().main(entropy)
        except* CannotStart as error:
            self.ended_for = str(error.exceptions[0])
            await self.serving.stop()
            self.exit()

    async def create(self, content):
        """Create a document at the default level. Returns its id if that was acknowledged."""
        if self.documents is None or self.process.dead:
            return None
        # The checker sees a write whose client got no response, because no quorum has it yet.
        options = WriteOptions(1, sloppy=True)
        operation = self._cluster._invoke(Kind.CREATE, self.successor, options, TIMEOUT_S)
        operation.content, operation.disturbed = content, True
        self._cluster.labels.by_content[content] = Label(DEFAULT_TENANT, ())
        operation.answer = NoAnswer(f"{self.name} had another disk")
        deadline_s = self.clock.monotonic_s() + TIMEOUT_S
        creating = self.documents.create_all(
            [NewDocument(content)], options, deadline_s, [Session()]
        )
        task = self.loop.spawn(self.process, creating)
        await asyncio.wait([task, self.gone], return_when=asyncio.FIRST_COMPLETED)
        operation.answered_s = self._cluster.now_s()
        (created,) = task.result() if task.done() else (None,)
        return created.document_id if isinstance(created, CreateSuccess) else None


def tell_replaced(cluster, name, via):
    """Announce the address of node ``name`` through node ``via``, as ``stele replace`` does."""
    own = cluster.nodes[name].own
    at = NodeAddress(own.host, own.http_port, own.rpc_port, own.ops_port)
    machine = cluster.nodes[via]
    machine.process.call(machine.serving.access_sync.set_node_address, name, at)


class Returns(Trouble):
    """Brings back the former hosts of random nodes, one after the other."""

    stream, line = "returns", "b"

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        #: What former hosts have acknowledged.
        self.acknowledged = []
        self._hosts = []

    async def run(self):
        while not self._stopped:
            await asyncio.sleep(self._chance.uniform(*_QUIET_S))
            name = self._chance.choice(list(self._cluster.nodes))
            happens = self._line.admits(f"former host of {name}", self._cluster.loop.time())
            values = self._cluster.nodes[name].disk.image()
            await asyncio.sleep(self._chance.uniform(*_LATER_S))
            others = [one for one in self._cluster.nodes if one != name]
            told = [one for one in others if self._cluster.nodes[one].process.running]
            told = [one for one in told if self._cluster.nodes[one].documents is not None]
            cut_off = self._chance.sample(others, self._chance.randint(0, len(others)))
            for_s, creates = self._chance.uniform(*_CUT_OFF_S), self._chance.randint(*_CREATES)
            if happens and told and await self._announce(name, told[0]):
                self._hosts.append(FormerHost(self._cluster, name, values))
                await self._come_back(self._hosts[-1], cut_off, for_s, creates)

    def _stored_addresses(self, name):
        """Return what each node's disk has of the announcements of a node's address."""
        key = ACCESS_CONTROL_PREFIX + b"n" + name.encode()
        return {one: node.disk.values.get(key, b"") for one, node in self._cluster.nodes.items()}

    async def _announce(self, name, via):
        """Return whether a new host's address has reached a disk, as ``stele replace`` requires."""
        before = max(self._stored_addresses(name).values())
        tell_replaced(self._cluster, name, via)
        await asyncio.sleep(_SPREADS_S)
        return max(self._stored_addresses(name).values()) != before

    async def _come_back(self, host, cut_off, for_s, creates):
        cluster, network = self._cluster, self._cluster.loop.network
        word = max(self._stored_addresses(host.successor).values())

        def unaware():
            stored = self._stored_addresses(host.successor)
            return [name for name, address in stored.items() if address != word]

        cut_off = list(dict.fromkeys([*cut_off, *unaware()]))
        cluster.note(f"{host.name} is back, {for_s:.1f} s without {' '.join(cut_off) or 'anybody'}")
        network.partition([host.name], cut_off)
        host.start()
        for number in range(creates):
            await asyncio.sleep(for_s / creates)
            made = await host.create(f"{host.name} {number} at {cluster.now_s():.3f}")
            self.acknowledged += [made] if made is not None else []
        await cluster.until_none(unaware, _ENDS_S)
        for other in cut_off:
            network.heal(host.name, other)
            network.heal(other, host.name)
        await self._end_of(host)

    async def _end_of(self, host):
        await self._cluster.until(lambda: host.process.dead, _ENDS_S, f"{host.name} goes on")
        assert "was replaced and now runs on" in host.ended_for, host.ended_for

    async def end(self):
        """Check that every write acknowledged by a former host soon reaches the replicas."""
        for host in self._hosts:
            host.start()
            await self._end_of(host)
        await self._cluster.until_none(self.missing, _ENDS_S)

    def missing(self):
        """List the acknowledged writes that no replica has."""
        return [
            f"{document_id.hex()}, which a former host has acknowledged, is nowhere"
            for document_id in self.acknowledged
            if not any(
                self._cluster.nodes[owner].stored(document_id)
                for owner in self._cluster.owners(document_id)
            )
        ]
