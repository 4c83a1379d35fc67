"""Measures logins in interleaved rounds, then their deferred work, and then kills a server.

Bursts have a fixed duration, because the stores' rates differ by two orders of magnitude.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from typing import Final

from scripts.bench.load import fetch, high_priority, priority_note
from scripts.bench.peers import postgres, valkey, vault
from scripts.bench.peers.hosting import Host
from scripts.bench.results import Table, machine
from scripts.bench.rounds import measure_idle
from scripts.bench.secrets import stele
from scripts.bench.secrets.clients import Clients, CodeRecipe
from scripts.bench.secrets.table import (
    TYPICAL_CLIENTS,
    Burst,
    Figures,
    capacity_coefficients,
    failover_of,
    ratios_table,
    stores_table,
)
from scripts.bench.servers import Servers
from scripts.bench.versions import THIS_TREE

ROUNDS: Final = 8
#: By number of clients, the duration of a burst. Each client must log in several times.
_BURST_S: Final = {1: 1.0, TYPICAL_CLIENTS: 1.0, 64: 1.5}
_DEFERRED_ROW, _KILL_ROW = "secrets-deferred", "secrets-kill"
ROWS: Final = [*(f"secrets-{clients}" for clients in _BURST_S), _DEFERRED_ROW, _KILL_ROW]
_BEFORE_KILL_S: Final = 1.0
#: The clients stop once a login has succeeded this long after the kill.
_AFTER_KILL_S: Final = 3.0
_FAILOVER_S_MAX: Final = 60.0
_QUIET_S: Final = 0.1
#: After this many logins, a client has almost certainly connected to every node.
_WARM_UP_LOGINS: Final = 10


class _Lane:
    """One store, its clients, and its figures so far."""

    def __init__(self, name: str, servers: Servers, recipe: CodeRecipe) -> None:
        self.servers, self._recipe = servers, recipe
        self.clients = Clients(recipe)
        self.figures = Figures(name, is_promoted=recipe.promote is not None)
        self._login_count = 0

    async def warm_up(self, clients: int) -> None:
        await self.clients.find_leader()
        logins = _WARM_UP_LOGINS * clients
        await self.clients.run(clients, lambda: len(self.clients.logins) >= logins)
        await self._finish_run()

    async def _finish_run(self) -> None:
        self._login_count += len(self.clients.logins)
        await asyncio.sleep(self.servers.deferred_s)
        await self.servers.settle(_QUIET_S)

    async def burst(self, clients: int) -> Burst:
        await self.clients.find_leader()
        before_s, started_s = self.servers.busy_s(), time.monotonic()
        await self.clients.run(clients, lambda: time.monotonic() > started_s + _BURST_S[clients])
        seconds, logins = time.monotonic() - started_s, self.clients.logins
        await self._finish_run()
        cpu_ms = 1000 * (self.servers.busy_s() - before_s) / len(logins)
        return Burst(cpu_ms, seconds, [1000 * login.took_s for login in logins])

    async def clean_up(self) -> None:
        if self._recipe.clean_up and self._login_count:
            before_s = self.servers.cpu_s()
            await fetch(self._recipe.endpoints[0], *self._recipe.clean_up)
            await self.servers.settle(_QUIET_S)
            self.figures.deferred_ms = 1000 * (self.servers.cpu_s() - before_s) / self._login_count

    async def kill_a_server(self) -> None:
        """Kill the leader, or any server if there is none, while clients log in."""
        clients, recipe = self.clients, self._recipe
        await self.warm_up(TYPICAL_CLIENTS)
        victim, due_s = await clients.find_leader() or 0, time.monotonic() + _BEFORE_KILL_S

        async def kill() -> float:
            await asyncio.sleep(_BEFORE_KILL_S)
            clients.may_fail, killed_s = True, time.monotonic()
            self.servers.kill(victim)
            if recipe.promote:
                await recipe.promote()
            return killed_s

        def is_done() -> bool:
            is_back = any(last.ended_s > due_s + _AFTER_KILL_S for last in clients.logins[-1:])
            return is_back or time.monotonic() > due_s + _FAILOVER_S_MAX

        killed_s, _ = await asyncio.gather(kill(), clients.run(TYPICAL_CLIENTS, is_done))
        await clients.take_waiting_codes()
        self.figures.failover = failover_of(
            clients.logins, killed_s, due_s + _AFTER_KILL_S, clients.lost_count
        )


async def measure_secrets(
    directory: Path,
    purged_logins: int | None,
    *,
    names: Sequence[str],
    say: Callable[[str], None],
    versions: Mapping[str, Path],
    rounds: int,
    with_peers: bool,
) -> list[Table]:
    """Measure the named rows for each version, and for the installed peers. Raises ClusterError."""
    notes = [priority_note(), *machine(directory)]
    with ExitStack() as running:
        ours = []
        for number, (version, source) in enumerate(versions.items()):
            say(f"starting {version} ...")
            nodes = stele.start(directory / f"cluster-{number}", source, running)
            name = "Stele" if version == THIS_TREE else version
            ours.append(_Lane(name, nodes.servers, nodes.recipe()))
        peers = await _start_peers(directory, running, say) if with_peers else []
        lanes = [*ours, *peers]
        for lane in lanes:
            running.enter_context(closing(lane.clients))
        await measure_idle([[lane.servers for lane in ours], *([lane.servers] for lane in peers)])
        for clients in _BURST_S:
            if f"secrets-{clients}" in names:
                say(f"logins, {clients} at a time ...")
                await _measure_rounds(lanes, clients, rounds)
        for lane in lanes if _DEFERRED_ROW in names else ():
            await lane.clean_up()
        for lane in lanes if _KILL_ROW in names else ():
            say(f"killing a server of {lane.figures.name} ...")
            with high_priority():
                await lane.kill_a_server()
    own, *others = (lane.figures for lane in ours)
    if _DEFERRED_ROW in names:
        say("waiting for a purge ...")
        logins = purged_logins or stele.HOUR_OF_LOGINS
        own.purged_count, cpu_s = await stele.measure_purge(directory / "purge", logins)
        own.deferred_ms = 1000 * cpu_s / own.purged_count
    if coefficients := capacity_coefficients(own):
        say(f"measured coefficients for cluster/sizing.py: {coefficients}")
    compared = own, others, [lane.figures for lane in peers]
    tables = ratios_table(*compared), stores_table(*compared, notes)
    return [table for table in tables if table.rows]


async def _start_peers(
    directory: Path, running: ExitStack, say: Callable[[str], None]
) -> list[_Lane]:
    host, lanes = Host(directory, ["a document"], running, is_secure=True), []
    for module in (vault, postgres, valkey):
        if reason := module.missing():
            say(f"{reason}.")
        else:
            (store,) = await module.start(host)
            say(f"started {store.name}")
            assert store.codes is not None
            lanes.append(_Lane(store.name, store.servers, store.codes))
    return lanes


async def _measure_rounds(lanes: Sequence[_Lane], clients: int, rounds: int) -> None:
    random = Random(clients)
    with high_priority():
        for lane in lanes:
            await lane.warm_up(clients)
        for _ in range(rounds):
            for lane in random.sample(lanes, len(lanes)):
                lane.figures.bursts.setdefault(clients, []).append(await lane.burst(clients))
    for lane in lanes:
        lane.figures.memory_mb = lane.servers.proportional_bytes() / 1e6
        lane.clients.close()
