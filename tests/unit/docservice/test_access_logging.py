"""Lost lines of the access log are reported."""

from unittest.mock import Mock

from docservice.access_logging import LOSS_REPORTED_FOR_S, LossReporter


def test_a_loss_is_logged_once_and_reported_until_an_hour_after_the_last_one():
    failures, log = {}, Mock()
    reporter = LossReporter("/log", failures, log)
    reporter.update(0, "", 0)
    assert (failures, log.mock_calls) == ({}, [])
    reporter.update(1, "it is full", 1)
    reporter.update(3, "it is full", 2)
    reporter.update(3, "it is full", LOSS_REPORTED_FOR_S + 1)
    assert failures == {"log.access": "3 lines could not be written to /log (it is full)"}
    reporter.update(3, "it is full", LOSS_REPORTED_FOR_S + 2)
    assert failures == {}
    assert [call.args[0] for call in log.mock_calls] == [
        "access_log.failed",
        "access_log.recovered",
    ]
