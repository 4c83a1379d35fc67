"""No credential expires in silence, and none that was revoked works again."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.hosts.rotation_status import expiring_token_findings
from docservice.authentication import Authenticator, Unauthorized
from kvnode.admin.token_usage import TokenUsage
from kvnode.renewal import is_check_of_peers_due, is_renewal_due
from kvnode.security.identity import CERTIFICATE_VALIDITY_DAYS, operator_revocation_key
from kvnode.security.tokens import Grant, Scope, TokenSigner, TokenVerifier
from kvnode.security.trust import Stage
from kvnode.state.registry import ClusterRegistry
from kvnode.views.credentials import CredentialsView

DAY_S = 86_400
_SECRET, _CLUSTER_ID = bytes(32), "1" * 32
_SHOP = Grant("shop", "shop", frozenset({Scope.READ}), DAY_S, 91 * DAY_S)


class Process:
    """A process that checks tokens, on a clock that the test sets."""

    def __init__(self):
        self.now_s, self.log, self.access = DAY_S, Mock(), ClusterRegistry()
        clock = SimpleNamespace(now_ms=lambda: 1000 * self.now_s, monotonic_s=lambda: self.now_s)
        self._usage, verifier = (
            TokenUsage(self.access, clock, self.log),
            TokenVerifier(_SECRET, _CLUSTER_ID),
        )
        self._authenticator = Authenticator(
            verifier, self.access, clock=clock, log=Mock(), record_use=self._usage.record
        )

    def request(self, day, grant=_SHOP):
        self.now_s = int(day * DAY_S)
        token = TokenSigner(_SECRET, _CLUSTER_ID).sign(grant)
        self._usage.record(self._authenticator.verify_token(token, "client"), "client")

    def findings(self):
        valid, expired = self._usage.report(range(1)), self._usage.report_expired(range(1))
        view = CredentialsView(Stage(), "", "node", "a1", [], [], [], valid, [], expired)
        return [finding.code for finding in expiring_token_findings({"a1": view})]

    def events(self):
        return [call.args[0] for call in self.log.warning.call_args_list]


def test_token_is_reported_from_before_its_expiry_until_it_is_replaced():
    process = Process()
    process.request(70)
    assert (process.findings(), process.events()) == ([], [])
    for day in (89, 89.5, 90.5):
        process.request(day)
    assert (process.findings(), process.events()) == (["token-expiring"], ["token.expiring"] * 2)
    with pytest.raises(Unauthorized):
        process.request(91.1)
    assert (process.findings(), process.events()[2:]) == (["token-expired"], ["token.expired"])
    process.request(91.2, replace(_SHOP, issued_at_s=91 * DAY_S, expires_at_s=180 * DAY_S))
    assert process.findings() == []


def test_expired_token_that_nobody_sends_or_that_is_revoked_is_no_problem():
    process = Process()
    process.request(90.9)
    process.now_s = 91 * DAY_S + 1
    assert process.findings() == []
    with pytest.raises(Unauthorized):
        process.request(92)
    process.access.revoke("shop", process.now_s, 0)
    assert process.findings() == []


def test_revocation_of_an_operator_lasts_as_long_as_the_file():
    access, name = ClusterRegistry(), operator_revocation_key("ann")
    access.revoke(name, DAY_S, 0)
    access.drop_expired(DAY_S + CERTIFICATE_VALIDITY_DAYS * DAY_S - 1)
    assert access.is_revoked(name, DAY_S)
    access.drop_expired(DAY_S + (CERTIFICATE_VALIDITY_DAYS + 2) * DAY_S)
    assert not access.revocation_cutoffs_s


@pytest.mark.parametrize(
    ("passed_day", "now_day", "is_due"),
    [
        (500, 500, False),
        (760, 760, True),
        (900, 900, True),
        (500, 900, False),
        (0, 900, False),
        (5, 5, True),
    ],
)
def test_renewal_goes_by_a_time_that_has_passed(passed_day, now_day, is_due):
    times_s = (DAY_S * day for day in (10, 830, passed_day, now_day))
    assert is_renewal_due(*times_s) == is_due


@pytest.mark.parametrize(
    ("passed_day", "now_day", "is_due"),
    [(100.01, 100.01, False), (101, 101, True), (5, 5, True), (100, 900, False), (0, 101, False)],
)
def test_peers_are_checked_hourly_and_only_by_a_trusted_clock(passed_day, now_day, is_due):
    assert is_check_of_peers_due(100 * DAY_S, passed_day * DAY_S, now_day * DAY_S) == is_due
