"""``stele rotate`` does not report a follower whose operator file it has just replaced."""

from types import SimpleNamespace

import pytest

from cluster.hosts import rotation_status
from kvnode.views.credentials import OperatorFileUse

RENEWED_AT_S, NOW_S = 1000, 2000


def use(name, client, generation, at_s):
    return OperatorFileUse(name, client, generation, NOW_S - at_s, 9000, left_s=9000 - NOW_S)


@pytest.mark.parametrize(
    ("name", "client", "used_at_s", "is_listed"),
    [
        ("operator", "10.0.0.1", 1003, False),
        ("operator", "10.0.0.9", 1003, True),
        ("operator", "10.0.0.1", 900, True),
        ("operator", "10.0.0.1", 1100, True),
        ("ann", "10.0.0.1", 1003, True),
    ],
)
def test_use_just_after_the_renewal_is_omitted_if_that_address_has_the_new_file(
    monkeypatch, name, client, used_at_s, is_listed
):
    old = use(name, client, 0, used_at_s)
    uses = [old, use("operator", "10.0.0.1", 1, NOW_S), use("ann", "10.0.0.1", 1, NOW_S)]
    views = [SimpleNamespace(operator_files=uses)]
    monkeypatch.setattr(rotation_status, "received_views", lambda _: views)
    assert rotation_status.old_operator_files({}, 1, "operator", RENEWED_AT_S) == [old] * is_listed
