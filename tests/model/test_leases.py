"""No state of the read lease serves a deleted document, and each of its rules is needed."""

import pytest

from tests.model.leases.ablations import ABLATIONS
from tests.model.leases.cluster import ACKNOWLEDGED
from tests.model.leases.search import SCOPES, LeaseSearch

#: Each of these takes well under a second of CPU time.
_QUICK = ("slow-messages", "slow-repairs", "holder-restart", "grantor-restart")


def _case(name, scope):
    is_quick = any(scope == SCOPES[quick] for quick in _QUICK)
    return name if is_quick else pytest.param(name, marks=pytest.mark.slow)


@pytest.mark.parametrize("name", [_case(*pair) for pair in SCOPES.items()])
def test_lease_serves_no_deleted_document_and_can_be_regained(name, record_property):
    scope = SCOPES[name]
    search = LeaseSearch(scope).run()
    record_property("states", search.state_count)
    assert not search.faults, "\n".join(map(search.trace, search.faults))
    # A scope would also pass if no delete ever succeeded, or if no replica ever answered alone.
    holders = search.cluster.holders
    is_alone = holders.is_last if scope.dials else holders.has_lease
    assert any(state.delete is ACKNOWLEDGED for state in search.parents)
    assert any(is_alone(state.holder) for state in search.parents)


@pytest.mark.parametrize("name", [_case(name, one.scope) for name, one in ABLATIONS.items()])
def test_model_finds_the_fault_of_a_missing_lease_rule(name, monkeypatch):
    patch, scope, fault = ABLATIONS[name]
    patch(monkeypatch)
    search = LeaseSearch(scope).run(until=fault)
    assert fault in search.faults
    assert search.trace(fault).startswith(fault)
