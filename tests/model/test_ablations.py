"""The model finds the fault that each safeguard prevents."""

import pytest

from tests.model.ablations import ABLATIONS
from tests.model.search import Search

_QUICK = (
    "dead_record_ends_a_read",
    "requests_prefer_a_document_that_is_dated_after_a_purge",
    "tombstone_ends_with_its_documents_ttl",
)


@pytest.mark.parametrize(
    "name",
    [name if name in _QUICK else pytest.param(name, marks=pytest.mark.slow) for name in ABLATIONS],
)
def test_model_finds_the_fault_of_a_missing_safeguard(name, monkeypatch):
    patch, scope, fault = ABLATIONS[name]
    patch(monkeypatch)
    search = Search(scope).run(until=fault)
    assert fault in search.faults
    assert search.trace(fault).startswith(f"{fault}\n")


def test_every_ablation_still_applies():
    """Otherwise a renamed safeguard would break only a slow test."""
    for ablation in ABLATIONS.values():
        with pytest.MonkeyPatch.context() as patch:
            ablation.patch(patch)
