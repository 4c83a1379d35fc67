"""The controller's readiness, metrics and Events."""

from unittest.mock import Mock

import pytest

from deploy.helm.stele_chart.health import RETRY_TOLERANCE_S, Outcome
from deploy.helm.stele_chart.kube import Forbidden
from deploy.helm.stele_chart.release import Release
from deploy.helm.stele_chart.reporting import Reporter


@pytest.fixture
def kubernetes():
    return Mock(get=lambda *_: {"metadata": {"uid": "u"}})


@pytest.fixture
def reporter(kubernetes, tmp_path):
    return Reporter(kubernetes, Release("docs", "prod"), tmp_path)


def test_controller_is_not_ready_while_it_fails(reporter, tmp_path):
    """Regression: it stayed ready however long its steps failed."""
    for now_s, outcome, ready, failing in (
        (0, Outcome.WAITING, False, 0),
        (1, Outcome.RECONCILED, True, 0),
        (2, Outcome.RETRYING, True, 0),
        (3, Outcome.WAITING, True, 0),
        (100, Outcome.RETRYING, True, 0),
        (100 + RETRY_TOLERANCE_S, Outcome.RETRYING, False, 1),
        (200, Outcome.PROGRESSING, False, 0),
        (201, Outcome.RECONCILED, True, 0),
        (202, Outcome.BLOCKED, False, 1),
        (203, Outcome.RETRYING, False, 1),
    ):
        reporter.report(outcome, "text", now_s)
        assert (tmp_path / "ready").exists() == ready, now_s
        assert f"\nstele_controller_failing {failing}\n" in reporter.health.metrics(now_s)
    assert "\nstele_controller_unreconciled_seconds 99\n" in reporter.health.metrics(300)


def test_events_report_changes_and_repeat_only_a_lasting_failure(reporter, kubernetes):
    for now_s in range(0, 3000, 15):
        outcome = Outcome.BLOCKED if 1000 < now_s < 2000 else Outcome.RECONCILED
        reporter.report(outcome, outcome.lower(), now_s)
    events = [call.args[-1] for call in kubernetes.request.call_args_list]
    normal, warning = ("Normal", "reconciled"), ("Warning", "blocked")
    assert [(e["type"], e["message"]) for e in events] == [normal, warning, warning, normal]


def test_controller_works_with_a_role_that_cannot_create_events(reporter, kubernetes, capsys):
    kubernetes.request.side_effect = Forbidden("denied")
    reporter.report(Outcome.RECONCILED, "text", 0)
    assert reporter.health.ready
    assert "no Event was recorded: denied" in capsys.readouterr().out
