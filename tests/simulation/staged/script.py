"""The data of a staged history: the cluster's settings, and a list of steps.

Rules
-----
1. Any list of steps is valid, so steps can be dropped, added and reordered freely. The player skips
   a step that is impossible, or that would exceed the faults that Stele promises to survive.
2. Requests run in the background, so a fault can follow while they are in flight.
3. Saved histories omit default values. So a default must never change.
"""

from typing import Literal

import msgspec


class _Data(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    pass


class Setup(_Data, frozen=True):
    """The cluster. It has one partition, so that all requests meet the same faults."""

    #: The seed of the simulated world: latencies, clock errors and the order of callbacks.
    seed: int
    regions: str = "a"
    nodes_per_region: int = 3
    has_hints: bool = True
    hint_window_s: float = 10_800.0
    retention_s: float = 2_592_000.0
    purge_bucket_s: float = 3_600.0
    sweep_interval_s: float = 60.0
    repair_interval_s: float = 5.0
    erasure_deadline_s: float | None = None
    reuses_deleted_keys: bool = False
    #: See ``Conditions.tick_ms``.
    tick_ms: int | None = None
    runs_callbacks_in_any_order: bool = False

    @property
    def nodes(self):
        numbers = range(1, self.nodes_per_region + 1)
        return tuple(f"{region}{number}" for region in self.regions for number in numbers)


class _Step(_Data, frozen=True, tag_field="do", tag=str.lower):
    def __str__(self):
        fields = msgspec.to_builtins(self)
        return " ".join([fields.pop("do"), *(f"{name}={fields[name]}" for name in fields)])


class Request(_Step, frozen=True):
    """A client sends a request, as soon as it has the response to its previous one."""

    #: A client named k1, k2, ... uses one key. One named d1, d2, ... uses its latest document's id.
    client: str
    verb: Literal["put", "put if absent", "get", "read", "delete", "delete key", "take"]
    via: str
    level: Literal["objects", "redis", "w=1", "quorum"] = "objects"
    has_session: bool = False
    ttl_s: int | None = None
    subject: str | None = None
    erases: bool = False
    timeout_s: float = 0.3
    #: Whether it races with the client's other requests, instead of waiting for them.
    races: bool = False


class Wait(_Step, frozen=True):
    seconds: float


class Cut(_Step, frozen=True):
    """The links between two groups of machines fail, until ``Heal``."""

    sources: tuple[str, ...]
    targets: tuple[str, ...]
    is_one_way: bool = False


class Slow(_Step, frozen=True):
    """All links of a machine have a high latency, until ``Heal``."""

    machine: str
    latency_s: float


class Heal(_Step, frozen=True):
    """The whole network works again."""


class Stop(_Step, frozen=True):
    """Machines stop running, until ``Start``."""

    how: Literal["kill", "pause", "power"]
    machines: tuple[str, ...]


class Wipe(_Step, frozen=True):
    """A node is killed and gets an empty disk, if all nodes are healthy. It waits for ``Start``."""

    node: str


class Keys(_Step, frozen=True):
    """A fault strikes a node's key files (``key_faults``), if all nodes are healthy."""

    node: str
    fault: str


class Start(_Step, frozen=True):
    """All machines run again."""


class Jump(_Step, frozen=True):
    """Wall clocks jump, and are corrected later, unless another jump is still in effect."""

    machines: tuple[str, ...]
    seconds: float
    lasts_s: float


class Gone(_Step, frozen=True):
    """An operator declares a region gone, until ``Back``."""

    region: str
    via: str


class Back(_Step, frozen=True):
    """The operator readmits the region that is gone."""


class Erase(_Step, frozen=True):
    """An erasure starts, and is repeated until it is complete (``tests.simulation.erasers``)."""

    kind: Literal["set", "subject", "application"]
    subject: str
    via: str


Step = Request | Wait | Cut | Slow | Heal | Stop | Wipe | Keys | Start | Jump | Gone | Back | Erase


class Script(_Data, frozen=True):
    """All that determines a staged history, apart from the product, the player and the checks."""

    setup: Setup
    steps: tuple[Step, ...]

    def named_steps(self):
        """Return the steps by their names in a plan: ``k2.0`` is client k2's first request."""
        named, counts = {}, {}
        for step in self.steps:
            line = step.client if isinstance(step, Request) else "n0"
            line = "y" if isinstance(step, Keys) else line
            counts[line] = counts.get(line, -1) + 1
            named[f"{line}.{counts[line]}"] = step
        return named
