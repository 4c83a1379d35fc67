"""The end of ``make chaos`` says when the machine itself has excused stale reads."""

import pytest

from scripts.chaos.story import print_stalls
from scripts.stage.disruptions import RECOVERY_S, Disruption
from tests.scripts.histories import X, history


@pytest.mark.parametrize(
    ("ends_before_s", "is_told"), [(RECOVERY_S + 0.1, False), (RECOVERY_S - 0.1, True), (0, True)]
)
def test_stall_is_reported_if_it_counts_during_a_request(capsys, ends_before_s, is_told):
    operations = history(X)
    until_s = operations[0].started_s - ends_before_s
    print_stalls([Disruption(until_s - 0.5, until_s)], operations)
    assert ("stalled the proxies for 0.5 s" in capsys.readouterr().out) == is_told
