"""The generator reaches every combination, and the table of exemptions matches the manual."""

from itertools import combinations

import pytest

from scripts.exemptions import EXEMPTIONS, Exemptions
from tests.simulation.swarm import PRESETS, SHARES, features_of
from tests.support.project import ROOT

DOCS = ROOT / "docs"


def test_default_kind_has_every_feature_and_every_pair_of_the_main_ones():
    drawn = [features_of("all", seed) for seed in range(2000)]
    # Changes of regions make a history several times as long, so they have their own kind.
    assert set(SHARES) - set().union(*drawn) == {"adding", "retiring"}
    main = ("keys", "erasures", "backups", "settings", "layouts", "disks", "clocks", "gone")
    for pair in combinations((*main, "failover", "broken_link"), 2):
        assert any(features >= set(pair) for features in drawn), pair


def test_quarter_of_the_default_histories_have_a_sick_node():
    """Only these judge I110 and I111."""
    assert sum("sickness" in features_of("all", seed) for seed in range(1000)) >= 250


@pytest.mark.parametrize("kind", PRESETS)
def test_preset_always_has_its_features(kind):
    wanted = {name for name, share in PRESETS[kind].items() if share == 1}
    assert all(features_of(kind, seed) >= wanted for seed in range(50))


@pytest.mark.parametrize("name", EXEMPTIONS)
def test_exemption_quotes_the_manual(name):
    exemption = EXEMPTIONS[name]
    assert exemption.sentence in " ".join((DOCS / exemption.page).read_text("utf-8").split())


def test_exemption_counts_each_document_once_and_only_if_it_applies():
    exempt = Exemptions()
    assert not exempt("x", conflict=False)
    assert all(exempt(name, conflict=False, old_disk=True, quarantined=True) for name in "xxy")
    assert exempt.counts == {"old_disk": 2}
