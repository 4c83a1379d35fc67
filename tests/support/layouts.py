"""Sample layout changes, each with all the layouts that it goes through."""

from functools import partial
from random import Random

from kvnode.topology.layout import build_initial_layout, next_phase_layout, start_layout_change
from tests.support.rings import member

PARTITIONS = 8


def some_changes(count=30):
    """Regions that grow, shrink and change weights. Each change starts with the old layout."""
    return [_change(Random(seed)) for seed in range(count)]


def _change(random):
    copies = random.randint(1, 3)
    count = random.randint(copies, copies + 4)
    node = partial(_node, random)
    members = [node(f"a{number}", number) for number in range(1, count + 1)]
    before = build_initial_layout("a", members, PARTITIONS, copies)
    add = [node(f"a{number}", number) for number in range(50, random.randint(50, 53))]
    remove = random.sample(before.ids, random.randint(0, min(count, count - copies + len(add))))
    heavier = random.sample(before.ids, random.choice([0, 0, 1]))
    weights = {one: random.choice([0.5, 2.0]) for one in heavier}
    return [before, *steps(start_layout_change(before, add=add, remove=remove, weights=weights))]


def _node(random, name, number):
    zone, host = random.choice("xyz"), random.choice(["127.0.0.1", "127.0.0.2"])
    return member(name, zone=zone, number=number, host=host)


def steps(layout):
    """Yield this layout, then the layout of each later phase."""
    yield layout
    while (following := next_phase_layout(layout, layout.ids)) is not None:
        yield following
        layout = following
