"""Random requests for secrets, and the faults that aim at them.

Rules
-----
1. Clients use any machine for any request, whatever the secret's home is.
2. Most requests go to recent secrets, and race. Some return to a secret around its expiry, or long
   after its end.
3. After the faults, every request for every secret must get a result (I92), and a new secret must
   work through every machine.
4. Most takes are repeatable. Their clients repeat them after an error, and often after a win, as if
   its response were lost. Some repeats come while the first attempt runs, or much later.
"""

import asyncio
from contextlib import suppress
from itertools import cycle

from docservice.operations.secrets import TicketExpired
from docservice.outcomes import DocumentDeleted
from kvnode.errors import StoreError
from kvnode.replica.reservations import TAKE_TIMEOUT_MAX_S
from tests.simulation.checker.history import NoAnswer, Violation
from tests.simulation.cluster import DOCS
from tests.simulation.labels import SUBJECTS, TENANTS, Label
from tests.simulation.plan import Trouble
from tests.simulation.ports import START_MS
from tests.simulation.processes import ProcessState
from tests.simulation.support.backups import restore, taken

_MIX = {"create": 6, "take": 3, "status": 4, "withdraw": 1, "race": 3, "resend": 1, "forge": 1}
_MIX |= {"revisit": 2, "expiry": 2, "repeat": 3}
_TTLS_S = (1, 2, 4, 8, 20, 20, 1000)
_RECENT = 6
_PAUSE_S = (0.0, 0.25)
_TIMEOUTS_S = (0.3, 1.0, 2.0, 2.0)
#: How much later than the first a racing request may start.
_LATE_S = (0.0, 0.002, 0.05, 1.0)
#: When clients return to a secret, relative to its expiry. The last has passed on all clocks.
_AROUND_EXPIRY_S = ((-0.1, 0.05), (-1.2, 1.2), (4.0, 7.0))
_AWAITED_S = 5.0
#: An interrupted take has lost its reservations by then.
_RETRIED_S = TAKE_TIMEOUT_MAX_S + 1.0
#: How long a take has run when its node is paused, and how long the pause lasts.
_RUNNING_S = (0.002, 0.01, 0.15)
_STALLS_S = (0.2, 1.0, 3.0)
_REPEATABLE_SHARE = 0.6
_ATTEMPTS_MAX = 3


class _SecretUsers(Trouble):
    """The requests that the clients and the faults have in common."""

    def __init__(self, cluster, plan=None):
        super().__init__(cluster, plan)
        self._secrets = cluster.secrets
        self._retention_s = cluster.settings.lifecycle.tombstone_retention_s

    def _via(self):
        return self._chance.choice(self._cluster.entrances)

    def _how(self):
        return {"timeout_s": self._chance.choice(_TIMEOUTS_S)}

    async def _create(self, ttl_s):
        chance, label = self._chance, Label()
        if self._cluster.erasers is not None:
            subjects = chance.sample(SUBJECTS, chance.randint(0, 2))
            label = Label(chance.choice(TENANTS), tuple(subjects))
        # A few exceed the retention, and must be rejected.
        ttl_s = ttl_s if chance.random() < 0.05 else min(ttl_s, int(self._retention_s))
        return await _attempt(self._secrets.create(self._via(), ttl_s, label, **self._how()))

    def _request(self, action, secret, via=None, **how):
        if action == "status":
            how["by_ticket"] = self._chance.random() < 0.5
        if action == "take" and not how and self._chance.random() < _REPEATABLE_SHARE:
            return self._take_and_repeat(secret, via)
        send = getattr(self._secrets, action)
        return _attempt(send(via or self._via(), secret, **self._how(), **how))

    def _new_nonce(self):
        return f"nonce {self._chance.getrandbits(48):x}"

    async def _take_and_repeat(self, secret, via):
        how = {"nonce": self._new_nonce(), "repeatable": True}
        for _ in range(_ATTEMPTS_MAX):
            number = len(self._secrets.history)
            taken, via = await self._request("take", secret, via, **how), None
            answer = self._secrets.history[number].answer
            is_received = taken is not None and self._chance.random() < 0.5
            if is_received or isinstance(answer, DocumentDeleted | TicketExpired):
                return

    async def _race(self, secret, late_s):
        """Send takes, withdrawals and queries at about the same time."""

        async def send(action):
            await asyncio.sleep(self._chance.uniform(0.0, late_s))
            await self._request(action, secret)

        actions = self._chance.choices(["take", "withdraw", "status"], [3, 1, 3], k=4)
        await asyncio.gather(*map(send, actions))


class SecretWorkload(_SecretUsers):
    """Clients that create, take, query and withdraw secrets until they are stopped."""

    stream = "secrets"

    def __init__(self, cluster):
        super().__init__(cluster)
        self._mix, self._clients, self._known, self._returns = _MIX, 2, [], []

    def vary(self):
        self._mix = self._reweighted(_MIX, "create", "status", "race")
        self._clients = self._chance.randint(1, 2)

    async def run(self):
        await asyncio.gather(*(self._client() for _ in range(self._clients)))
        await asyncio.gather(*self._returns)

    async def _client(self):
        chance = self._chance
        while not self._stopped:
            (kind,) = chance.choices(list(self._mix), list(self._mix.values()))
            if kind in ("create", "expiry") or not self._known:
                await self._add_secret(returns=kind == "expiry")
            elif kind == "revisit":
                await self._race(chance.choice(self._known), _LATE_S[2])
            elif kind == "repeat":
                await self._repeat_earlier_take()
            else:
                await self._use(kind, chance.choice(self._known[-_RECENT:]))
            await asyncio.sleep(chance.uniform(*_PAUSE_S))

    async def _repeat_earlier_take(self):
        """Send a take again that may have won, perhaps before an erasure, a restart or a move."""
        takes = [
            (secret, op.nonce)
            for secret in self._known
            for op in secret.operations
            if op.nonce and op.may_delete
        ]
        if takes:
            secret, nonce = self._chance.choice(takes)
            await self._request("take", secret, nonce=nonce, repeatable=True)

    async def _add_secret(self, *, returns):
        secret = await self._create(self._chance.choice(_TTLS_S[:3] if returns else _TTLS_S))
        if secret is not None and returns:
            self._returns.append(self._cluster.loop.create_task(self._return_at_expiry(secret)))
        elif secret is not None:
            self._known.append(secret)

    async def _return_at_expiry(self, secret):
        expires_s = (secret.created.expires_at_ms - START_MS) / 1000
        # A wrong clock may have chosen the expiry time.
        expires_s = min(expires_s, self._cluster.now_s() + _AWAITED_S)
        for around_s in _AROUND_EXPIRY_S[self._chance.randrange(len(_AROUND_EXPIRY_S)) :]:
            wait_s = expires_s + self._chance.uniform(*around_s) - self._cluster.now_s()
            await asyncio.sleep(max(0.0, wait_s))
            await self._race(secret, _LATE_S[2])
            if self._stopped:
                return

    async def _use(self, kind, secret):
        chance = self._chance
        if kind == "race":
            await self._race(secret, chance.choice(_LATE_S))
        elif kind == "resend":
            how = {"nonce": self._new_nonce(), "repeatable": chance.random() < _REPEATABLE_SHARE}
            first = asyncio.ensure_future(self._request("take", secret, **how))
            await asyncio.sleep(chance.uniform(0.0, chance.choice(_LATE_S)))
            await asyncio.gather(first, self._request("take", secret, **how))
        elif kind == "forge":
            await self._request("take", secret, **self._forgery(secret))
        else:
            await self._request(kind, secret)

    def _forgery(self, secret):
        ticket = secret.created.ticket
        at = self._chance.randrange(len(ticket))
        changed = ticket[:at] + ("1" if ticket[at] == "0" else "0") + ticket[at + 1 :]
        forgeries = [{"purpose": "another"}, {"ticket": changed}, {"ticket": secret.created.handle}]
        if self._cluster.erasers is not None:
            forgeries += [{"tenant": name} for name in TENANTS if name != secret.label.tenant]
        return self._chance.choice(forgeries)

    async def probe(self):
        """Use every secret, and a new one through every machine (rule 3)."""
        cluster, secrets = self._cluster, self._secrets
        machines = [*cluster.rings.nodes, DOCS]
        vias = cycle(machines)

        async def use(secret):
            for send in (secrets.status, secrets.take, secrets.status):
                await self._insist(lambda send=send: send(next(vias), secret))

        async def use_new(via):
            if secret := await self._insist(lambda: secrets.create(via, 5)):
                await use(secret)

        await asyncio.gather(*map(use, secrets.acknowledged), *map(use_new, machines))

    async def _insist(self, request):
        cluster, history = self._cluster, self._secrets.history
        give_up_s = cluster.now_s() + _RETRIED_S
        while True:
            number = len(history)
            result, op = await _attempt(request()), history[number]
            if op.acknowledged or isinstance(op.answer, DocumentDeleted | TicketExpired):
                return result
            if op.invoked_s >= give_up_s:
                what = f"still fails after {_RETRIED_S:g} s without a fault"
                cluster.watch.violations.append(Violation.of("I92", what, op))
                return None
            await asyncio.sleep(1.0)


async def lose_all_disks(cluster, plan):
    """Back up while clients use secrets, lose every disk a little later, and restore the backup."""
    if not plan.line("z").admits("lose all disks", cluster.now_s()):
        return
    clients, chance = SecretWorkload(cluster), cluster.loop.stream("total loss")
    working = clients.launch()
    await asyncio.sleep(chance.uniform(1.0, 2.0))
    backup = await taken(cluster)
    await asyncio.sleep(chance.uniform(0.2, 1.5))
    cluster.kill(DOCS)
    cluster.wipe(*cluster.nodes)
    await cluster.restart(*cluster.machines)
    await restore(cluster, backup)
    cluster.met["all disks lost, and restored"] += 1
    clients.stop()
    await working
    await clients.probe()


class StalledTakes(_SecretUsers):
    """Pauses a node during its take or withdrawal of a secret, while others use that secret."""

    stream, line = "stalled takes", "u"

    async def run(self):
        while not self._stopped:
            await asyncio.sleep(self._chance.uniform(0.1, 2.0))
            if secret := await self._create(self._chance.choice(_TTLS_S)):
                await self._stall(secret)

    async def _stall(self, secret):
        cluster, chance = self._cluster, self._chance
        name, action = chance.choice(list(cluster.rings.nodes)), chance.choice(["take", "withdraw"])
        stalled = asyncio.ensure_future(self._request(action, secret, name))
        await asyncio.sleep(chance.uniform(0.0, chance.choice(_RUNNING_S)))
        process, for_s = cluster.nodes[name].process, chance.choice(_STALLS_S)
        happens = self._line.admits(f"pause {name} in a {action}", cluster.now_s())
        if is_paused := happens and process.running:
            cluster.pause(name)
        rivals = asyncio.gather(self._race(secret, for_s), self._race(secret, for_s + 0.1))
        await asyncio.sleep(for_s)
        if is_paused and process.state is ProcessState.PAUSED:
            cluster.resume(name)
        await asyncio.gather(stalled, rivals)


async def _attempt(request):
    """Return a request's result, or None after an error, which the history has recorded."""
    with suppress(StoreError, NoAnswer):
        return await request
    return None
