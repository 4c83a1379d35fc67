"""A region that has left counts as retired only if it was not declared gone."""

from types import SimpleNamespace

import pytest

from cluster.admin.regions import require_handover
from cluster.errors import CommandError


def _cluster(state):
    view = SimpleNamespace(state_version_by_region={"b": state})
    return SimpleNamespace(nodes=[], send_to_any=lambda *_: view)


def test_region_that_was_declared_gone_and_forgotten_has_handed_over_nothing():
    require_handover(_cluster(2), "b")
    with pytest.raises(CommandError, match="was declared gone"):
        require_handover(_cluster(3), "b")
