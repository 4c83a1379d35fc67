"""Conditions that apply to a whole history, drawn from their own random stream.

They are the first "faults" of a plan, so a failure can be replayed without them to see whether it
needs them.
"""

from contextlib import contextmanager
from random import Random

import msgspec
import pytest

from cluster.backup.format import writing
from cluster.backup.writer import compacting, erasing
from kvnode.coordinator.read import Read
from kvnode.topology.formats import WRAPPING_FORMAT
from tests.simulation import sizes
from tests.simulation.sizes import Sizes
from tests.simulation.support.releases import keep_format

_TICKS_MS = (1, 20, 100)
_SMALL = 0.5
_COARSE = 0.4
_ERASING = 0.5
_REUSING = 0.5
_OWN_KEYS = 0.7
_ERASURE_DEADLINE_S = 4.0


class Conditions(msgspec.Struct, frozen=True, kw_only=True):
    """The conditions of one history."""

    sizes: Sizes = {}
    #: The tick of all wall clocks, which then agree until one of them is moved, so that writes on
    #: several nodes have the same time. With None each clock has an error of its own.
    tick_ms: int | None = None
    #: Whether a deleted or taken key is free at once.
    reuses_deleted_keys: bool = False
    #: A deadline so short that erasure passes run, and clear the erasure marks.
    erasure_deadline_s: float | None = None
    #: Whether documents have tenants and subjects, and clients erase them (``erasers``).
    erasures: bool = False
    #: Whether programs use the Python client (``programs``). Then all nodes serve HTTP.
    programs: bool = False
    #: Whether only hints make replicas converge: no process dies, and reads repair only what their
    #: own response needs.
    hints_alone: bool = False
    #: Whether links count as encrypted, and nodes have certificate files issued by an operator.
    secure: bool = False
    #: Whether the cluster has the format before wrapping, until an operator upgrades a node.
    unfinalized: bool = False
    #: The share of the nodes that start with a list of node keys.
    own_keys_share: float = 0.0
    #: Whether backups merge after a few layers, and clean-ups can pause after a few lines.
    small_backups: bool = False
    #: Whether a backup is compacted as soon as that frees anything.
    eager_compaction: bool = False


USUAL = Conditions()


def conditions_of(seed, plan, features):
    """Draw the conditions of a seed, as far as the plan admits them."""
    line = plan.line("c")

    def drawn(what, share):
        """Return a random generator for a condition, or None if the condition is off."""
        chance = Random(f"{seed}/{what}")
        return chance if chance.random() < share and line.admits(what, 0.0) else None

    small, ticks = drawn("small sizes", _SMALL), drawn("coarse clocks", _COARSE)
    return Conditions(
        sizes=sizes.draw(small) if small else {},
        tick_ms=ticks.choice(_TICKS_MS) if ticks else None,
        erasures="erasures" in features,
        programs="programs" in features,
        hints_alone="hints_alone" in features,
        small_backups="following" in features,
        eager_compaction="aging" in features,
        secure="returns" in features,
        unfinalized="finalizing" in features,
        own_keys_share=_OWN_KEYS * ("own_keys" in features),
        erasure_deadline_s=_ERASURE_DEADLINE_S if drawn("early erasure", _ERASING) else None,
        reuses_deleted_keys=drawn("reuse of deleted keys", _REUSING) is not None,
    )


@contextmanager
def in_force(conditions):
    """Patch production code for the duration of a history, as its conditions require."""
    with sizes.in_force(conditions.sizes), pytest.MonkeyPatch.context() as patch:
        if conditions.hints_alone:
            patch.setattr(Read, "_repair_after_last_response", lambda _: None)
        if conditions.small_backups:
            patch.setattr(writing, "UNMERGED_LAYERS_MAX", 3)
            patch.setattr(erasing, "LINES_PER_STEP", 10)
        if conditions.eager_compaction:
            patch.setattr(compacting, "_is_worthwhile", lambda waste_bytes, _: waste_bytes > 0)
        if conditions.unfinalized:
            keep_format(patch, WRAPPING_FORMAT - 1)
        yield
