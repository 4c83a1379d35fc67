"""The records of former disks merge to the same result in any order, and stay in their cluster."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.state.registry import ClusterRegistry
from kvnode.views.former_disks import LEFT, REPLACED, FormerDisk, last_departure, unwiped_nodes

disks = st.builds(
    FormerDisk,
    node=st.sampled_from(["a1", "a2"]),
    region=st.just("a"),
    cause=st.sampled_from([LEFT, REPLACED]),
    number=st.integers(1, 2),
    remains=st.text(max_size=3) | st.just("\udcff" + "é" * 200),
    wiped_at_s=st.sampled_from([0, 0, 5, 9]),
)


@given(st.lists(disks, max_size=8), st.randoms())
def test_a_disk_is_named_unless_a_record_of_that_same_disk_says_wiped(recorded, chance):
    first, second = ClusterRegistry(), ClusterRegistry()
    entries = [entry for disk in recorded for entry in first.set_former_disk(disk, 10)]
    chance.shuffle(entries)
    second.merge(entries, 1 << 39)
    assert first.former_disks == second.former_disks
    wiped = {(disk.node, disk.cause, disk.number) for disk in recorded if disk.wiped_at_s}
    named = {disk.node for disk in recorded if (disk.node, disk.cause, disk.number) not in wiped}
    assert {entry.node for entry in unwiped_nodes(second.former_disks.values())} == named
    assert second.token_and_quota_entries() == [], "a backup must not carry them"


@pytest.mark.parametrize("key", [b"w", b"wa1/a/left", b"wa1/a/left/x", b"w`rm`/a/left/1"])
def test_rejects_a_malformed_key(key):
    with pytest.raises(ValueError, match="former disk"):
        ClusterRegistry().merge([(key, bytes(8))], 0)


def test_only_the_latest_departure_describes_a_node():
    earlier, latest = FormerDisk("a1", "a", LEFT, 5, "", 99), FormerDisk("a1", "a", LEFT, 15)
    assert last_departure([latest, earlier, FormerDisk("a1", "a", REPLACED, 20)], "a1") == latest
    assert last_departure([earlier], "a2") is None
