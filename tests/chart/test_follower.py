"""The follower's pod is ready only after an update of its own."""

import msgspec
import pytest

from deploy.helm.stele_chart.follower import has_updated
from kvnode.views.follower import FollowedBackupView


@pytest.mark.parametrize(
    ("view", "is_ready"),
    [
        pytest.param(FollowedBackupView(), False, id="never reached its backup"),
        pytest.param(FollowedBackupView("id", 3.0), False, id="first copy is running"),
        pytest.param(FollowedBackupView("id", 31.0, 1), False, id="update of its predecessor"),
        pytest.param(FollowedBackupView("id", 3.0, 1), True, id="own update"),
    ],
)
def test_only_a_complete_update_since_the_containers_start_counts(view, is_ready):
    assert has_updated(msgspec.to_builtins(view), age_s=30.0) is is_ready
