"""The Secrets fit for the largest release, and stay readable for a rollback of the chart."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from deploy.helm.stele_chart.packing import SECRET_BYTES_MAX, pack, size_of, unpack
from deploy.helm.stele_chart.state import FORMAT_FILE, Cluster, State
from scripts.package import ROOT
from tests.chart.releases import RELEASE, files_of

SCHEMA = json.loads((ROOT / "deploy" / "helm" / "values.schema.json").read_text())


@pytest.mark.parametrize("nodes", [300, SCHEMA["properties"]["nodes"]["maximum"]])
def test_secrets_grow_linearly_and_fit(nodes, tmp_path):
    """Regression: complete node files filled the Secret at about 50 nodes."""
    created = Cluster(files_of(nodes, tmp_path), State())
    # The second is a release of chart 0.2.0 that has outgrown complete files.
    for cluster in (created, replace(created.accepting({}), unpacked=True)):
        stored = cluster.to_secret()
        assert Cluster.from_secret(stored).files == cluster.files
        for data in (stored, cluster.for_pods(RELEASE)):
            assert size_of(data) < 1500 * nodes < SECRET_BYTES_MAX


def test_secrets_of_the_previous_chart_are_packed_only_once_the_upgrade_is_finalized(tmp_path):
    cluster = Cluster.from_secret(files_of(3, tmp_path)).accepting({})
    cluster = cluster.edited(cluster.files)
    assert cluster.to_secret().items() >= cluster.files.items()
    assert f"{RELEASE.pod(2)}.stele" in cluster.for_pods(RELEASE)

    finalized = replace(cluster, state=replace(cluster.state, finalized_format=6))
    assert "node-2.stele" not in finalized.to_secret()
    reloaded = Cluster.from_secret(finalized.to_secret())
    assert reloaded == replace(finalized, unpacked=False)
    assert unpack(reloaded.for_pods(RELEASE)) == cluster.for_pods(RELEASE) | {FORMAT_FILE: "6"}


@given(
    st.dictionaries(
        st.sampled_from(["a-0.stele", "operator-1.stele", "operator.stele", "ca.key"]),
        st.lists(st.sampled_from(["\n", "\n[trust]\n", "é", "x"])).map("".join),
    )
)
def test_packing_loses_nothing(data):
    assert unpack(pack(data)) == unpack(data) == data
