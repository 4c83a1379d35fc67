"""Root gets a user's groups only on request, and keeps them in a nested context."""

import os

import pytest

from kvnode.config import ownership
from kvnode.config.ownership import Owner, acting_as

USER, SHARE = Owner(54_321, 54_321), 54_322


@pytest.mark.skipif(os.geteuid(), reason="needs root")
def test_a_share_that_is_open_to_a_group_is_reached_only_with_that_group(tmp_path, monkeypatch):
    monkeypatch.setattr(ownership, "groups_of", lambda _: [SHARE])
    os.chown(tmp_path, 0, SHARE)
    tmp_path.chmod(0o770)
    monkeypatch.chdir(tmp_path)

    def can_write():
        return os.access(".", os.W_OK, effective_ids=True)

    with acting_as(USER, with_groups=True):
        with acting_as(USER):
            assert can_write()
        assert can_write()
    assert os.getgroups() == []
    with acting_as(USER):
        assert not can_write()
    assert can_write()
