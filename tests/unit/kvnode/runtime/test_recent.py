"""The cache keeps recently used entries within its size limit, and never mixes them up."""

from copy import deepcopy

from hypothesis import given
from hypothesis import strategies as st

from kvnode.runtime.recent import ApproximateLruCache

BYTES_MAX = 20
KEYS = [b"a", b"b", b"c", b"d", b"e"]
keys = st.sampled_from(KEYS)
steps = st.lists(
    st.tuples(st.just("keep"), keys, st.integers(1, BYTES_MAX // 2))
    | st.tuples(st.just("get"), keys, st.just(0)),
    max_size=60,
)


@given(steps)
def test_cache_returns_the_latest_value_or_nothing_and_is_bounded(steps):
    recent = ApproximateLruCache(BYTES_MAX)
    model = {}
    sizes = {}
    for number, (action, key, size) in enumerate(steps):
        if action == "keep":
            recent.put(key, number, size)
            model[key], sizes[number] = number, size
            assert recent.get(key) == number
        assert recent.get(key) in (None, model.get(key))
        # A lookup may evict other entries, so inspect a copy.
        seen = deepcopy(recent)
        kept = [value for one in KEYS if (value := seen.get(one)) is not None]
        assert sum(sizes[value] for value in kept) <= BYTES_MAX


def test_frequently_used_entry_is_not_evicted():
    """A popular document is not evicted by documents that are read only once."""
    recent = ApproximateLruCache(BYTES_MAX)
    recent.put(b"popular", "x", 1)
    for number in range(100):
        recent.put(b"%d" % number, "y", 1)
        assert recent.get(b"popular") == "x"
    assert recent.get(b"0") is None
