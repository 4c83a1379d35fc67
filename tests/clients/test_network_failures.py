"""Every call of every client follows the manual's table of network failures."""

import re

import pytest
import stele

from tests.clients.network import SENT_ONCE, is_sent_once, observe
from tests.support.pages import section

SECTION = section("docs/reference/clients.md#failover")
HEADING, *ROWS = re.findall(r"^\| (.+) \| (.+) \| (.+) \| (.+) \|$", SECTION, re.MULTILINE)
METHODS = {name for name in vars(stele.Client) if name[0] != "_"} - {
    *("close", "retry_count", "session", "secrets")
}
METHODS |= {f"secrets.{name}" for name in vars(stele.AsyncSecrets) if name[0] != "_"}


def test_table_has_each_kind_of_failure_and_names_the_calls_that_are_sent_once():
    assert len(ROWS) == 9
    assert tuple(re.findall(r"`(\w+)`", HEADING[2])) == SENT_ONCE


@pytest.mark.parametrize(("failure", "sent", "once", "others"), ROWS, ids=[row[0] for row in ROWS])
def test_call_fails_over_exactly_if_that_is_safe(driver, failure, sent, once, others):
    def expected(method):
        fails_over = {"fail over": True, "outcome unknown": False}[
            once if is_sent_once(method) else others
        ]
        code = "take-outcome-unknown" if method.endswith("take") else "no-response"
        # A take is repeated, unless a server that stalls uses up the short deadline.
        is_resent = method.endswith("take") and failure == "reset after sending"
        return {
            "alone": "unknown" if sent == "yes" else "not_applied",
            "error": None if fails_over or is_resent else [code, "unknown"],
            "failed over": fails_over or is_resent,
            "avoided": True,
        }

    assert observe(driver, failure, sent == "yes") == {name: expected(name) for name in METHODS}
