"""The id filter skips the disk, so it may report only ids that are certainly absent."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from kvnode.replica.id_filter import IdFilter, _PythonIdFilter
from kvnode.topology.ids import id_from_idempotency_key, uuid7

_times_ms = st.integers(0, 40)
_minted = st.builds(
    lambda wall_ms, salt: uuid7(wall_ms, bytes([salt]) * 10), _times_ms, st.integers(0, 3)
)
_keyed = st.integers(0, 40).map(lambda number: id_from_idempotency_key(bytes(16), "", str(number)))


#: The Python class, and that of the native core if it is built.
both = pytest.mark.parametrize(
    "make", dict.fromkeys([_PythonIdFilter, IdFilter]), ids=lambda one: one.__module__
)


class Remembering(RuleBasedStateMachine):
    """Checks the filter against the set of all stored ids, with generations of four ids."""

    make = _PythonIdFilter

    def __init__(self):
        super().__init__()
        self.stored = set()
        self.unindexed = []
        self.lowers_floor = False
        self.id_filter = self.small(0)

    def small(self, newest_ms):
        return self.make(newest_ms, generation_ids=4, filter_ids=4)

    @initialize(before=st.sets(_minted | _keyed))
    def start(self, before):
        self.stored = set(before)
        newest = max((one for one in before if one[6] & 0xF0 == 0x70), default=bytes(16))
        self.id_filter = self.small(int.from_bytes(newest[:6], "big"))
        self.unindexed = sorted(self.stored)

    @rule(one=_minted | _keyed)
    def store(self, one):
        """Store an id as a replica does: look it up first, and add it if it is new."""
        if one not in self.stored:
            self.stored.add(one)
            self.id_filter.add(one)

    @rule()
    def restart(self):
        """Restart, which preserves only ``newest_ms``."""
        self.id_filter = self.small(self.id_filter.newest_ms)
        self.lowers_floor = False
        self.unindexed = sorted(self.stored)

    @rule(count=st.integers(1, 5))
    def index(self, count):
        """Continue the background scan. Ids that are stored meanwhile are added directly."""
        for one in self.unindexed[:count]:
            self.id_filter.add_stored(one)
        self.unindexed = self.unindexed[count:]
        self.id_filter.complete = not self.unindexed
        if self.lowers_floor and not self.unindexed:
            self.id_filter.lower_floor()
            self.lowers_floor = False

    @rule(horizon_ms=_times_ms)
    def move_horizon(self, horizon_ms):
        """Move the horizon like ``RecordStore.set_horizon``, with a clock that jumps both ways."""
        if not self.lowers_floor:
            self.id_filter.set_horizon(horizon_ms)
            if self.id_filter.floor_ms > horizon_ms:
                self.lowers_floor, self.unindexed = True, sorted(self.stored)

    @invariant()
    def nothing_stored_is_called_absent(self):
        """Otherwise a create could overwrite a tombstone."""
        assert not [one for one in self.stored if self.id_filter.surely_absent(one)]

    @invariant()
    def the_newest_is_known(self):
        minted = [one[:6] for one in self.stored if one[6] & 0xF0 == 0x70]
        assert self.id_filter.newest_ms == int.from_bytes(max(minted, default=bytes(6)), "big")


class RememberingNatively(Remembering):
    make = IdFilter


for machine in (Remembering, RememberingNatively):
    machine.TestCase.settings = settings(max_examples=50)
test_stored_id_is_never_reported_absent = pytest.mark.slow(Remembering.TestCase)
test_stored_id_is_never_reported_absent_by_the_native_core = pytest.mark.slow(
    RememberingNatively.TestCase
)


@both
@given(times_ms=st.lists(_times_ms, min_size=1))
def test_id_newer_than_all_stored_ids_is_reported_absent_without_a_disk_lookup(make, times_ms):
    """Otherwise every create would need a disk lookup on every replica."""
    id_filter = make(0, generation_ids=8)
    for number, time_ms in enumerate(times_ms):
        id_filter.add(uuid7(time_ms, number.to_bytes(10, "big")))
    assert id_filter.surely_absent(uuid7(max(times_ms) + 1, bytes(10)))


@both
def test_id_filter_bounds_its_memory_by_tracking_only_recent_ids_individually(make):
    """This limits memory, however many ids are stored in one millisecond."""
    id_filter = make(0, generation_ids=8)
    ids = [uuid7(number, bytes(10)) for number in range(1, 200)]
    for one in ids:
        id_filter.add(one)
    assert (
        make is not _PythonIdFilter
        or len(id_filter._new_generation) + len(id_filter._old_generation) <= 16
    )
    assert not any(id_filter.surely_absent(one) for one in ids)
    # The last sixteen ids are tracked individually, and the others only by their timestamp.
    assert id_filter.surely_absent(uuid7(190, b"a" * 10))
    assert not id_filter.surely_absent(uuid7(180, b"a" * 10))


@pytest.mark.slow
@both
@given(numbers=st.sets(st.integers(0, 2000), min_size=1, max_size=300))
def test_filter_has_few_false_positives_for_unused_keys(make, numbers):
    """A filter that always says "maybe" would be correct but useless."""
    id_filter = make(0, filter_ids=64)
    id_filter.complete = True
    for number in numbers:
        id_filter.add(id_from_idempotency_key(bytes(16), "", str(number)))
    others = [id_from_idempotency_key(bytes(16), "other", str(number)) for number in range(500)]
    assert sum(not id_filter.surely_absent(one) for one in others) <= 20
    assert make is not _PythonIdFilter or len(id_filter._bloom_filters) <= 3, (
        "each is twice as large"
    )


@both
def test_ids_derived_from_keys_need_a_disk_lookup_until_the_id_filter_is_filled(make):
    """An id that was stored before the start may not have been scanned yet."""
    id_filter = make(0)
    assert not id_filter.surely_absent(id_from_idempotency_key(bytes(16), "", "key"))
    id_filter.complete = True
    assert id_filter.surely_absent(id_from_idempotency_key(bytes(16), "", "key"))


@both
def test_id_with_a_future_timestamp_does_not_force_disk_lookups_for_new_ids(make):
    id_filter, future = make(0, generation_ids=4, filter_ids=64), uuid7(10**6, bytes(range(10)))
    id_filter.set_horizon(100)
    for one in (future, *(uuid7(at_ms, bytes(10)) for at_ms in range(1, 20))):
        id_filter.add(one)
    assert id_filter.surely_absent(uuid7(50, b"\x55" * 10))
    assert not id_filter.surely_absent(future)

    restarted = make(id_filter.newest_ms)
    assert not restarted.surely_absent(uuid7(50, b"\x55" * 10))
    restarted.set_horizon(30)
    restarted.add_stored(future)
    restarted.lower_floor()
    assert restarted.surely_absent(uuid7(50, b"\x55" * 10))
    assert not restarted.surely_absent(future)
