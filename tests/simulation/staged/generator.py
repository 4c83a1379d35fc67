"""Draws a script from a seed, and varies a script that has reached a rare state.

Most bugs need one key, a few requests, and a TTL, retention or timeout that passes during a fault.
So a script has a few stages, and many clients that each try their own requests in all of them:

1. New clients replace many of the old ones, and most clients store a value.
2. A fault divides the machines into two sides. Clocks may jump before or during the fault.
3. Twice, each client writes, mostly through different sides. Then some time passes.
4. Each client reads or writes through the smaller side, just before or just after the fault ends.
"""

from math import inf
from random import Random

from msgspec.structs import replace

from tests.simulation.clocks import HOUR_S, RETENTION_S, YEAR_S
from tests.simulation.cluster import DOCS
from tests.simulation.key_faults import KINDS
from tests.simulation.labels import SUBJECTS
from tests.simulation.staged.script import (
    Back,
    Cut,
    Erase,
    Gone,
    Heal,
    Jump,
    Keys,
    Request,
    Script,
    Setup,
    Slow,
    Start,
    Stop,
    Wait,
    Wipe,
)

#: The share of the scripts that have each feature.
_SHARES = {"purges": 0.45, "clocks": 0.4, "disks": 0.25, "erasures": 0.25, "regions": 0.12}
_KEYS, _IDS, _STAGES = 20, 5, 3
#: The share of the clients that stay for another stage. A deleted key may reject all requests.
_STAYING_SHARE = 0.4
_FAULTS = {"cut": 7, "link": 2, "kill": 1, "kill most": 1, "pause": 1, "power": 1, "slow": 1}
_TTLS_S = (1, 2, 2, 4, 4, 4, 8, 1000, None)
#: The checks can only miss a value that should still be live, so the last values must last.
_LAST_TTLS_S = (2, 4, 1000, 1000, 1000, None, None, None)
_LEVELS = ("objects", "objects", "redis", "w=1", "w=1", "quorum")
_WAITS_S = (0.05, 0.7, 1.3, 4.3)
_JUMPS_S = (40.0, 40.0, 5 * HOUR_S, YEAR_S)
#: What a client sends if it takes its document for live, and otherwise.
_IF_LIVE = {"delete": 5, "delete key": 1.5, "take": 1.5, "put": 1.5, "get": 1}
_IF_ENDED = {"put": 7, "put if absent": 1.5, "delete": 1.5, "get": 0.5}
_LOOKS = (*[("get", "take")] * 4, ("take",), ("put", "get"), ("read", "put"))


def draw_script(seed):
    chance = Random(f"{seed}/staged")
    features = {name for name, share in _SHARES.items() if chance.random() < share}
    writer = _Writer(_draw_setup(seed, features, chance), features, chance)
    writer.warm_up()
    for stage in range(_STAGES):
        writer.add_stage(stage)
    if "disks" in features:
        _add_key_faults(writer.steps, writer.setup, Random(f"{seed}/staged key faults"))
    return Script(writer.setup, tuple(writer.steps))


def _add_key_faults(steps, setup, chance):
    """Insert faults of the key files after some waits, when the cluster may be healthy."""
    waits = [at for at, step in enumerate(steps) if isinstance(step, Wait)]
    for at in sorted(chance.sample(waits, chance.choice([0, 2, 4, 6])), reverse=True):
        steps.insert(at + 1, Keys(chance.choice(setup.nodes), chance.choice(KINDS)))


def _draw_setup(seed, features, chance):
    setup = Setup(
        seed,
        regions="ab" if "regions" in features else "a",
        nodes_per_region=3 if "regions" in features or chance.random() < 0.9 else 4,
        has_hints=chance.random() < 0.5,
        repair_interval_s=chance.choice([2.0, 5.0, 5.0]),
        erasure_deadline_s=4.0 if "erasures" in features or chance.random() < 0.3 else None,
        reuses_deleted_keys=chance.random() < 0.4,
        tick_ms=chance.choice([None, None, None, 1, 100]),
        runs_callbacks_in_any_order=chance.random() < 0.3,
    )
    if "purges" not in features:
        return setup
    return replace(
        setup,
        retention_s=RETENTION_S if "clocks" in features else 5.0,
        hint_window_s=chance.choice([3.0, 12.0, setup.hint_window_s]),
        purge_bucket_s=chance.choice([0.5, 1.0, 3.0]),
        sweep_interval_s=1.0,
    )


class _Writer:
    """Appends stages to a script. It guesses which documents are live, to waste few requests."""

    def __init__(self, setup, features, chance):
        self.setup, self.steps = setup, []
        self._features, self._chance = features, chance
        self._machines, self._now_s = (*setup.nodes, DOCS), 0.0
        names = [
            f"{kind}{number}"
            for kind, count in (("k", _KEYS), ("d", _IDS))
            for number in range(count * _STAGES)
        ]
        self._live_until_s = dict.fromkeys(names, -inf)
        #: The clients of the current stage, each with the side that it has used last.
        self._sides = {}
        self._ttls_s = _TTLS_S
        self._habits = {
            name: {
                "level": chance.choice(_LEVELS),
                "has_session": chance.random() < 0.6,
                "subject": chance.choice(SUBJECTS) if "erasures" in features else None,
            }
            for name in names
        }

    def warm_up(self):
        """Let a value of most keys expire, so that their next one is a later generation."""
        for client in self._habits:
            if client.startswith("k") and self._chance.random() < 0.65:
                self._request(client, "put", self._machines, ttl_s=1)
        self._wait(self._chance.choice([1.3, 4.3]))

    def _admit_clients(self, stage):
        chance = self._chance
        staying = [client for client in self._sides if chance.random() < _STAYING_SHARE]
        self._sides = dict.fromkeys([*staying, *list(self._habits)[stage::_STAGES]])
        for client in self._sides:
            if self._live_until_s[client] <= self._now_s and chance.random() < 0.85:
                self._request(client, "put", self._machines)
        self._wait(0.3)

    def add_stage(self, stage):
        chance, fault = self._chance, self._chance.choices(*self._weights_of_faults())[0]
        waits_s = [chance.choice([0.7, 2.3, 4.3, 4.3, 6.3]), chance.choice(_WAITS_S)]
        if self.setup.retention_s < HOUR_S and chance.random() < 0.5:
            # Long enough for a purge, and sometimes for one that leaves out an absent node.
            waits_s[chance.randrange(2)] = self.setup.retention_s + chance.choice([4.0, 15.0])
        # Most of the first values expire in the middle of the fault.
        self._ttls_s = (*_TTLS_S, *[max(1, min(int(waits_s[0]), 4))] * len(_TTLS_S))
        self._admit_clients(stage)
        has_jump = "clocks" in self._features and chance.random() < 0.75
        jumps_at = chance.choice(["start", "middle", "end"]) if has_jump else None
        if jumps_at == "start":
            self._jump(sum(waits_s))
            self._wait(chance.choice(_WAITS_S[:3]))
        if chance.random() < 0.2:
            # The fault strikes while these requests are in flight.
            self._write([self._machines])
            self._wait(round(chance.uniform(0.001, 0.008 * len(self.setup.regions) ** 3), 4))
        small, sides = self._strike(fault)
        for turn, wait_s in enumerate(waits_s):
            if sides:
                self._write(sides)
            self._ttls_s = _LAST_TTLS_S
            self._wait(wait_s)
            if jumps_at == ("middle", "end")[turn]:
                self._jump(sum(waits_s[turn + 1 :]))
                self._wait(chance.choice(_WAITS_S[:3]))
        looks_before = small in sides and chance.random() < 0.7
        if looks_before:
            self._look(small)
        self.steps += [Heal(), Start(), *[Back()] * (fault == "gone")]
        if not looks_before:
            self._ttls_s = _TTLS_S
            self._look(small, after_s=(0.02, 0.05, 0.15, 0.8))
        self._wait(chance.choice([0.3, 1.3, 4.3]))

    def _weights_of_faults(self):
        weights = _FAULTS | {"wipe": 8 * ("disks" in self._features)}
        weights["gone"] = 4 * ("regions" in self._features)
        return list(weights), list(weights.values())

    def _strike(self, fault):
        """Add a fault. Returns the machines that it strikes, and the sides that take requests."""
        chance, nodes = self._chance, self.setup.nodes
        node, other = chance.sample(nodes, 2)
        small = (node,)
        if fault == "gone" or (len(self.setup.regions) > 1 and chance.random() < 0.7):
            small = tuple(name for name in self._machines if _region_of(name) == node[0])
        if fault == "kill most":
            small = tuple(name for name in nodes if name != node)
        large = tuple(name for name in self._machines if name not in small)
        match fault:
            case "cut":
                self.steps.append(Cut(small, large))
            case "gone":
                self.steps.append(Cut(small, large))
                self._write([small, large])
                self._wait(chance.choice(_WAITS_S))
                self.steps.append(Gone(node[0], large[0]))
            case "link":
                self.steps.append(Cut((node,), (other,), is_one_way=chance.random() < 0.5))
            case "slow":
                self.steps.append(Slow(chance.choice([node, DOCS]), chance.choice([0.1, 0.4, 1.0])))
            case "power":
                self.steps.append(Stop("power", self._machines))
                return self._machines, []
            case "wipe":
                self.steps.append(Wipe(node))
                return (node,), [large]
            case _:
                self.steps.append(Stop("pause" if fault == "pause" else "kill", small))
                return small, [large]
        return small, [small, large]

    def _jump(self, fault_lasts_s):
        chance, count = self._chance, len(self._machines)
        machines = chance.sample(self._machines, chance.choice([1, count // 2 + 1, count, count]))
        seconds = chance.choice(_JUMPS_S) * chance.choice([1, -1])
        lasts_s = round(chance.uniform(0.3, 1.5) * fault_lasts_s + chance.uniform(1.0, 6.0), 2)
        self.steps.append(Jump(tuple(sorted(machines)), seconds, lasts_s))

    def _write(self, sides):
        chance = self._chance
        for client, last_side in self._sides.items():
            verbs = _IF_LIVE if self._now_s < self._live_until_s[client] else _IF_ENDED
            (verb,) = chance.choices(list(verbs), list(verbs.values()))
            (side,) = chance.choices(sides, [1 if side == last_side else 4 for side in sides])
            self._sides[client] = side
            self._request(client, verb, side)
            if chance.random() < 0.08:
                self._request(client, verb, chance.choice(sides), races=True)
        self._erase(chance.choice(sides), share=0.3)

    def _look(self, side, after_s=(0.0,)):
        """Let the clients check their documents, in one group after each of some waits."""
        for group, wait_s in enumerate(after_s):
            self._wait(wait_s)
            for client in list(self._sides)[group :: len(after_s)]:
                for turn, verb in enumerate(self._chance.choice(_LOOKS)):
                    stays = turn == 0 or self._chance.random() < 0.75
                    self._request(client, verb, side if stays else self._machines)
            self._erase(side, share=0.4 / len(after_s))
        self._wait(0.4)

    def _erase(self, side, share):
        chance, nodes = self._chance, [name for name in side if name != DOCS]
        if "erasures" in self._features and nodes and chance.random() < share:
            kind = chance.choice(["set", "subject", "application"])
            self.steps.append(Erase(kind, chance.choice(SUBJECTS), chance.choice(nodes)))

    def _request(self, client, verb, side, **fields):
        request = _draw_request(self._chance, client, verb, side, **self._habits[client])
        if verb.startswith("put"):
            fields.setdefault("ttl_s", self._chance.choice(self._ttls_s))
        request = replace(request, **fields)
        self.steps.append(request)
        if verb.startswith("put"):
            self._live_until_s[client] = self._now_s + (request.ttl_s or inf)
        elif verb not in ("get", "read"):
            self._live_until_s[client] = -inf

    def _wait(self, seconds):
        self.steps.append(Wait(seconds))
        self._now_s += seconds


def _region_of(machine):
    return "a" if machine == DOCS else machine[0]


def _draw_request(chance, client, verb, side, **habits):
    return Request(
        client,
        verb,
        chance.choice(side),
        ttl_s=chance.choice(_TTLS_S) if verb.startswith("put") else None,
        erases=verb.startswith("delete") and chance.random() < 0.5,
        timeout_s=chance.choice([0.3, 0.3, 0.3, 1.0]),
        **habits,
    )


def vary_script(script, client, chance):
    """Return a script with nearly the same faults, in which all clients imitate one client.

    Each imitation differs in a few requests, so one history tries many neighbours of a rare state.
    Without a client, only the faults change.
    """
    steps = list(script.steps)
    for _ in range(chance.randint(0 if client else 1, 2)):
        _vary_fault(steps, script.setup, chance)
    if client:
        steps = list(_imitated(steps, client, (*script.setup.nodes, DOCS), chance))
    return Script(script.setup, tuple(steps))


def _vary_fault(steps, setup, chance):
    at = chance.choice([at for at, step in enumerate(steps) if not isinstance(step, Request)])
    if isinstance(steps[at], Wait) and chance.random() < 0.7:
        steps[at] = Wait(chance.choice([*_WAITS_S, min(2 * steps[at].seconds, RETENTION_S)]))
    elif chance.random() < 0.4 and not isinstance(steps[at], Wait):
        del steps[at]
    else:
        nodes = tuple(sorted(chance.sample(setup.nodes, chance.choice([1, 1, 2]))))
        steps[at:at] = [Stop("kill", nodes), Wait(chance.choice(_WAITS_S)), Start(), Wait(0.1)]


def _imitated(steps, model, machines, chance):
    """Yield the steps with the requests of one client in place of those of all clients."""
    verbs = sorted({*_IF_LIVE, *_IF_ENDED})
    first = next(step for step in steps if isinstance(step, Request) and step.client == model)
    habits = {
        f"{model[0]}{number}": {
            "level": first.level if chance.random() < 0.7 else chance.choice(_LEVELS),
            "has_session": first.has_session or chance.random() < 0.5,
            "subject": first.subject,
        }
        for number in range(2 * _KEYS)
    }
    for step in steps:
        if not isinstance(step, Request):
            yield step
        elif step.client == model:
            for client, habit in habits.items():
                change = chance.random()
                if change < 0.85:
                    yield replace(step, client=client, **habit)
                elif change < 0.93:
                    yield _draw_request(chance, client, step.verb, machines, **habit)
                if change > 0.96 or change < 0.2:
                    side = chance.choice([[step.via], machines])
                    yield _draw_request(chance, client, chance.choice(verbs), side, **habit)
