"""Which of a backup's settings and members a restore applies, and when a run replaces them."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster.backup.format.configuration import (
    compare_settings,
    has_lost_configuration,
    should_restore_layout,
)
from cluster.backup.format.manifest import BackupLayer, Manifest
from cluster.planner import plan_cluster
from kvnode.config.overrides import KIND_BY_KEY
from kvnode.views.backup import ClusterConfiguration

NODES = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=1, port_base=8000, config=None).node
GROWN = ClusterConfiguration({}, [], [], 1, {"a": 3}, list(NODES), authority="first")
EMPTY = replace(GROWN, copies={"a": 1}, members=[NODES[0]])
MOVED = {"members": [replace(NODES[0], host="127.0.0.9")]}


def test_every_setting_is_applied_or_listed_with_a_reason():
    saved = replace(GROWN, settings=dict.fromkeys([*KIND_BY_KEY, "later.key"], "saved"))
    is_applied = {item.name: not item.reason for item in compare_settings(saved, EMPTY)}
    assert is_applied == {
        key: KIND_BY_KEY.get(key) in ("live", "restart") for key in saved.settings
    }


@pytest.mark.parametrize("was_overridden", [False, True])
@pytest.mark.parametrize("choice", ["file", "overridden", "pinned"])
def test_only_an_override_replaces_the_clusters_choice_and_only_one_in_a_file(
    was_overridden, choice
):
    key = "documents.content_bytes_max"
    saved = replace(GROWN, settings={key: 4096}, overridden=[key] * was_overridden)
    current = replace(EMPTY, settings={key: 8192}, **{} if choice == "file" else {choice: [key]})
    [difference] = compare_settings(saved, current)
    assert (not difference.reason) == (was_overridden and choice == "file")


@pytest.mark.parametrize(
    ("changes", "known", "is_restored"),
    [
        pytest.param({}, "a1", True, id="an outdated operator file"),
        pytest.param(MOVED, "a1 a2 a3", True, id="a replaced host"),
        pytest.param({"authority": "second", "ca_generation": 1}, "a1", True, id="rotated since"),
        pytest.param(MOVED, "a1", False, id="a smaller cluster elsewhere"),
        pytest.param({"authority": "other"}, "a1 a2 a3", False, id="created with --like"),
        pytest.param({"initial_copies": 2}, "a1 a2 a3", False, id="created with two copies"),
        pytest.param({"pinned": ["replication.copies"]}, "a1 a2 a3", False, id="the chart"),
    ],
)
def test_only_the_backed_up_cluster_gets_its_members_and_copies(changes, known, is_restored):
    assert should_restore_layout(GROWN, replace(EMPTY, **changes), known.split()) == is_restored


@pytest.mark.parametrize("knows_a_backup", [False, True])
def test_an_emptied_cluster_does_not_replace_the_configuration(knows_a_backup):
    """If all documents have expired, the run finds none that is lost."""
    before = Manifest(1, "", 1, 1, "", layers=[BackupLayer(1, 1)], configuration=GROWN)
    cluster = SimpleNamespace(configuration=EMPTY, knows_a_backup=knows_a_backup)
    assert has_lost_configuration(before, cluster) != knows_a_backup
