"""The model finds the fault that each safeguard prevents."""

import pytest

from kvnode.coordinator.fast_take import _Batch
from tests.model.ablations import ABLATIONS
from tests.model.search import Search

_QUICK = (
    "dead_record_ends_a_read",
    "put_that_repeats_an_outdated_copy_is_never_elected",
    "repair_skips_an_expired_generation",
    "replay_erases_a_document_that_it_has_not_read",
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


@pytest.mark.parametrize("name", ["batch_drops_objections", "batch_takes_any_region_for_the_home"])
def test_model_finds_a_bug_that_only_the_fast_path_of_takes_has(name, monkeypatch):
    patch, scope, fault = ABLATIONS[name]
    patch(monkeypatch)
    assert "(fast path)" in Search(scope).run(until=fault).trace(fault)
    monkeypatch.setattr(_Batch, "_plan_if_usable", lambda *_: None)
    assert fault not in Search(scope).run().faults


def test_every_ablation_still_applies():
    """Otherwise a renamed safeguard would break only a slow test."""
    for ablation in ABLATIONS.values():
        with pytest.MonkeyPatch.context() as patch:
            ablation.patch(patch)
