"""``stele rotate`` does not report the follower of ``stele serve`` as an old operator file."""

import pytest

from cluster.hosts.rotation_status import is_own_follower
from kvnode.views.credentials import OperatorFileUse


@pytest.mark.parametrize(
    ("client", "used_at_s", "expected"),
    [
        ("10.0.0.1", 1003, True),
        ("127.0.0.1", 1000, True),
        ("10.0.0.9", 1003, False),
        ("10.0.0.1", 900, False),
        ("10.0.0.1", 1100, False),
    ],
)
def test_only_a_local_use_just_after_the_renewal_is_the_followers(client, used_at_s, expected):
    use = OperatorFileUse("operator", client, 0, 2000 - used_at_s, 9000, left_s=7000)
    assert is_own_follower(use, "10.0.0.1", renewed_at_s=1000) == expected
