"""One node at a time is sick, while clients delete documents and hedge their takes.

A sick node stays connected. Its disk is slow, hung or full, its links lose packets, or it stalls.

Rules
-----
I110 No read returns a document after its delete or take has been acknowledged, at any level and
     through any machine of a region that the delete has covered.
I111 If callers race for a secret before its expiry, one of them gets it. Their attempts may overlap
     and time out, as long as they repeat them. Without repeats, they must use healthy members.
     With fewer than three copies, a take needs the sick node, and may fail until that recovers.

Both rules apply only while sickness is the only fault. A history with other faults therefore gets
one more round without them. Until then, only the other checks judge these requests.
"""

import asyncio
from contextlib import suppress
from itertools import count
from math import inf

from docservice.operations.keys import redis_quorums
from docservice.outcomes import DocumentDeleted
from kvnode.errors import StoreError
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from tests.simulation.checker.history import NoAnswer, Violation
from tests.simulation.checker.workload import default_quorums_in, level_in
from tests.simulation.clients import id_of_key
from tests.simulation.cluster import DOCS
from tests.simulation.machine import COMMIT_LATENCY_S
from tests.simulation.nemesis import Nemesis
from tests.simulation.network import RETRANSMITTED_WITHIN_S
from tests.simulation.plan import Trouble
from tests.simulation.processes import ProcessState
from tests.simulation.swarm import OTHER_FAULTS

_SLOW_COMMITS_S = ((0.03, 0.1), (0.3, 0.3), (0.05, 2.0))
_LOSS_SHARES = (0.05, 0.2, 0.2, 0.4)
#: A link that delivers nothing for this long counts as cut. The manual's 0.6 s start a little
#: before the delete is on the wire.
_STALLED_LINK_S = 0.58
_READ_AFTER_S = (0.0, 0.0, 0.3, 1.5)
_HEDGE_AFTER_S = (0.001, 0.005, 0.05, 0.5)
_ATTEMPT_TIMEOUTS_S = (0.005, 0.02, 0.3, 2.0, 2.0)
#: A caller repeats its take for this long, which is within the manual's 15 s.
_REPEATED_FOR_S = 12.0
_TTL_S = 1000
_CALLS_AT_ONCE = 2
_PAUSED = ProcessState.PAUSED
JUDGED_READS, JUDGED_RACES = "history in which I110 was judged", "history in which I111 was judged"


class Sickness(Nemesis):
    """A sequence of faults, each of which makes one node sick."""

    stream, line = "sickness", "h"

    def __init__(self, cluster, plan):
        super().__init__(cluster, plan)
        self._faults = [self._slow, self._hang, self._fill, self._lose_packets, self._stall]

    async def run(self):
        await super().run()
        await asyncio.sleep(RETRANSMITTED_WITHIN_S)

    async def _sicken(self, how, begin, end):
        machine, cluster = self._any_node(), self._cluster
        if self._happens:
            cluster.note(f"{machine.name} {how}")
            cluster.met[f"sick node: {how.partition(' (')[0]}"] += 1
            cluster.sick_nodes.append([machine.name, cluster.now_s(), inf])
            begin(machine)
        await self._last()
        if self._happens:
            cluster.note(f"{machine.name} is healthy again")
            cluster.sick_nodes[-1][2] = cluster.now_s()
            end(machine)

    async def _slow(self):
        latency_s = self._chance.choice(_SLOW_COMMITS_S)
        await self._sicken(
            f"has a slow disk {latency_s}",
            lambda machine: setattr(machine, "commit_latency_s", latency_s),
            lambda machine: setattr(machine, "commit_latency_s", COMMIT_LATENCY_S),
        )

    async def _hang(self):
        await self._sicken("has a hung disk", hang_disk, heal_disk)

    async def _fill(self):
        await self._sicken("has a full disk", fill_disk, heal_disk)

    async def _lose_packets(self):
        share, lossy = self._chance.choice(_LOSS_SHARES), self._cluster.loop.network.lossy
        await self._sicken(
            f"loses packets ({share:.0%})",
            lambda machine: lossy.update({machine.name: share}),
            lambda machine: lossy.pop(machine.name, None),
        )

    async def _stall(self):
        cluster = self._cluster
        await self._sicken(
            "stalls",
            lambda machine: machine.process.running and cluster.pause(machine.name),
            lambda machine: machine.process.state is _PAUSED and cluster.resume(machine.name),
        )


def hang_disk(machine):
    machine.disk.stuck = "hung"


def fill_disk(machine):
    machine.disk.stuck, machine.space.is_low_on_space = "full", True


def heal_disk(machine):
    machine.disk.stuck, machine.space.is_low_on_space = "", False


class Witnesses(Trouble):
    """Clients whose calls run side by side, so that one slow call does not idle them."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self._numbers = count()
        #: Whether sickness is the only fault, so that the rules apply.
        self.judges = not cluster.features & OTHER_FAULTS

    async def run(self):
        await asyncio.gather(*(self._client() for _ in range(_CALLS_AT_ONCE)))

    async def _client(self):
        while not self._stopped:
            await _result_of(self._call())
            await asyncio.sleep(self._chance.uniform(0.0, 0.5))

    def _via(self):
        return self._chance.choice(self._cluster.entrances)


class DeleteWitnesses(Witnesses):
    """Clients that end a document, and then look for it through every machine (I110)."""

    stream = "delete witnesses"

    async def _call(self):
        cluster, chance = self._cluster, self._chance
        content, via = f"witnessed {next(self._numbers)}", self._via()
        region = cluster.machines[via].region
        near = [name for name in cluster.entrances if cluster.machines[name].region == region]
        start = chance.choice([self._create_document, self._put_key])
        document_id, endings, read = await start(via, content)
        await asyncio.sleep(chance.uniform(0.0, chance.choice([0.01, 0.5])))
        number = len(cluster.history)
        await chance.choice(endings)(chance.choice(near or [via]))
        ending = cluster.history[number]
        is_global = ending.options.quorum_in_each_region and not ending.homes
        # A take ends no lease in another region.
        is_global &= "safe" not in cluster.features
        for wait_s in sorted(chance.sample(_READ_AFTER_S, 2)):
            await asyncio.sleep(wait_s)
            readers = cluster.entrances if is_global else near
            await asyncio.gather(*(self._look(read, name, ending, document_id) for name in readers))

    async def _create_document(self, via, content):
        cluster, chance = self._cluster, self._chance
        level = level_in(cluster, chance.randint(1, 2))
        document_id = (await cluster.create(via, content, write=level)).document_id
        how = {"write": level_in(cluster, chance.randint(1, 2)), "erase": chance.random() < 0.5}
        how["each_region"] = chance.random() < 0.2
        endings = [
            lambda via: cluster.delete(via, document_id, **how),
            lambda via: cluster.take(via, document_id),
        ]
        return (
            document_id,
            endings,
            lambda via: cluster.read(via, document_id, read=level_in(cluster)),
        )

    async def _put_key(self, via, content):
        cluster, key = self._cluster, self._cluster.labels.key(content)
        quorums = self._chance.choice(
            [default_quorums_in(cluster, via), redis_quorums(cluster.settings)]
        )
        await cluster.put(via, key, content, quorums)
        endings = [
            lambda via: cluster.delete_key(via, key, quorums),
            lambda via: cluster.take_key(via, key),
        ]
        return id_of_key(key), endings, lambda via: cluster.get(via, key, quorums)

    async def _look(self, read, via, ending, document_id):
        cluster = self._cluster
        number = len(cluster.history)
        # Other faults damage records, which then cannot be decoded.
        holders = _live_holders(cluster, document_id) if self.judges else set()
        found = await _result_of(read(via))
        if not self.judges:
            return
        cluster.met[JUDGED_READS] = 1
        if found is None:
            return
        op = cluster.history[number]
        # A link that has just resumed has yet to deliver what was queued behind the stall.
        network, from_s = cluster.loop.network, op.invoked_s - _STALLED_LINK_S
        is_cut = network.has_stalled(_STALLED_LINK_S, from_s, op.answered_s)
        # The delete must have waited for a link to a replica that had not stored it by the read.
        behind = network.congested_targets(_STALLED_LINK_S, ending.invoked_s, ending.answered_s)
        is_congested = not behind.isdisjoint(holders)
        if not cluster.watch.exempt(document_id, stalled_link=is_cut, congested_link=is_congested):
            what = f"still there: {op}, after {ending}"
            cluster.watch.violations.append(Violation("I110", what, document_id))


def _live_holders(cluster, document_id):
    """Return the nodes whose disks have a document, and no tombstone for it."""
    records = {name: machine.stored(document_id) for name, machine in cluster.nodes.items()}
    return {name for name, one in records.items() if one and one.create and not one.tombstone}


class HedgingTakers(Witnesses):
    """Callers that race for a new secret, each with several overlapping attempts (I111)."""

    stream = "hedging takers"

    async def _call(self):
        cluster, chance = self._cluster, self._chance
        ttl_s = min(_TTL_S, int(cluster.settings.lifecycle.tombstone_retention_s))
        secret = await cluster.secrets.create(self._via(), ttl_s)
        await asyncio.sleep(chance.uniform(0.0, chance.choice([0.001, 0.3])))
        started_s, repeats = cluster.now_s(), chance.random() < 0.75
        vias = [self._via() for _ in range(chance.randint(1, 3))]
        take = self._hedge_and_repeat if repeats else self._take_once
        has_winner = any(await asyncio.gather(*(take(secret, via) for via in vias)))
        is_owed = repeats or self._were_healthy(vias, started_s)
        is_owed = is_owed and (has_winner or not self._needed_sick_node(secret.operations[-1]))
        if not self.judges or not is_owed or self._may_have_expired(secret):
            return
        cluster.met[JUDGED_RACES] = 1
        if not has_winner:
            violation = Violation.of("I111", "no caller got the secret", secret.operations[-1])
            cluster.watch.violations.append(violation)

    def _may_have_expired(self, secret):
        clocks = (machine.clock for machine in self._cluster.machines.values())
        return max(clock.wall_ms() for clock in clocks) >= secret.created.expires_at_ms

    def _needed_sick_node(self, take):
        """Whether a take has failed while there was no majority without a sick node."""
        cluster = self._cluster
        return (
            cluster.settings.replication.copies < 3
            and not isinstance(take.answer, DocumentDeleted)
            and any(until_s >= take.invoked_s for _, _, until_s in cluster.sick_nodes)
        )

    def _were_healthy(self, vias, since_s):
        """Whether these machines are healthy members, and at most one node was sick recently."""
        if not {*vias} <= {DOCS, *self._cluster.rings.nodes}:
            return False
        since_s -= RETRANSMITTED_WITHIN_S + TAKE_TIMEOUT_MAX_S
        sick = {name for name, _, until_s in self._cluster.sick_nodes if until_s >= since_s}
        # A document service may leave the take to the sick node.
        return len(sick) < 2 and not (sick and {*sick, DOCS} & {*vias})

    async def _take_once(self, secret, via):
        await asyncio.sleep(self._chance.uniform(0.0, 0.003))
        return await _result_of(self._cluster.secrets.take(via, secret))

    async def _hedge_and_repeat(self, secret, first):
        cluster, chance, errors = self._cluster, self._chance, []
        how = {"nonce": f"hedged {next(self._numbers)}", "repeatable": True}
        until_s = cluster.now_s() + _REPEATED_FOR_S

        async def attempt(via, after_s, **timeout):
            await asyncio.sleep(after_s)
            try:
                return await cluster.secrets.take(via, secret, **how, **timeout)
            except (StoreError, NoAnswer) as error:
                errors.append(error)

        step_s = chance.uniform(0.0, chance.choice(_HEDGE_AFTER_S))
        vias = [first, *(self._via() for _ in range(chance.randint(0, 2)))]
        attempts = (
            attempt(via, number * step_s, timeout_s=chance.choice(_ATTEMPT_TIMEOUTS_S))
            for number, via in enumerate(vias)
        )
        has_won = any(await asyncio.gather(*attempts))
        while not (has_won or any(isinstance(error, DocumentDeleted) for error in errors)):
            if cluster.now_s() > until_s or (self._stopped and not self.judges):
                break
            has_won = await attempt(self._via(), 0.1)
        return has_won


async def _result_of(request):
    """Return a request's result, or None after an error, which the history has recorded."""
    with suppress(StoreError, NoAnswer):
        return await request
    return None
