"""The Secrets fit for the largest release, and those of every chart stay readable."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from deploy.helm.stele_chart.packing import pack, unpack
from deploy.helm.stele_chart.state import Cluster, State
from scripts.package import ROOT
from tests.chart.releases import RELEASE, files_of

SCHEMA = json.loads((ROOT / "deploy" / "helm" / "values.schema.json").read_text())
#: Kubernetes' limit for the data of a Secret.
SECRET_BYTES_MAX = 1024 * 1024


@pytest.mark.parametrize("nodes", [300, SCHEMA["properties"]["nodes"]["maximum"]])
def test_secrets_grow_linearly_and_fit(nodes, tmp_path):
    """Regression: complete node files filled the Secret at about 50 nodes."""
    created = Cluster(files_of(nodes, tmp_path), State())
    for cluster in (created, created.accepting({})):
        stored = cluster.to_secret()
        assert Cluster.from_secret(stored).files == cluster.files
        for data in (stored, cluster.for_pods(RELEASE)):
            assert (
                sum(len(text.encode()) for text in data.values()) < 1500 * nodes < SECRET_BYTES_MAX
            )


@pytest.mark.parametrize(
    ("stored", "state"),
    [
        ({}, State()),
        ({"state.json": '{"names": ["a"], "files_sha256": "5e"}'}, State(names=["a"])),
    ],
    ids=["chart 0.1.0", "chart 0.2.0"],
)
def test_secret_with_complete_files_is_read_and_packed_without_loss(tmp_path, stored, state):
    files = files_of(3, tmp_path)
    cluster = Cluster.from_secret(files | stored)
    assert cluster == Cluster(files, state)
    assert "node-2.stele" in files.keys() - cluster.to_secret().keys()
    assert Cluster.from_secret(cluster.to_secret()) == cluster
    assert unpack(cluster.for_pods(RELEASE))[f"{RELEASE.pod(2)}.stele"] == files["node-2.stele"]


@given(
    st.dictionaries(
        st.sampled_from(["a-0.stele", "operator-1.stele", "operator.stele", "ca.key"]),
        st.lists(st.sampled_from(["\n", "\n[trust]\n", "é", "x"])).map("".join),
    )
)
def test_packing_loses_nothing(data):
    assert unpack(pack(data)) == unpack(data) == data
