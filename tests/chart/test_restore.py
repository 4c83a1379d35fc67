"""The `stele` commands that the controller runs for a cluster on empty volumes."""

import json
import tomllib
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from cluster.secure.files import create_cluster_directory
from cluster.secure.plan import parse_host_spec, plan_secure_cluster
from deploy.helm.stele_chart import cli, controller
from deploy.helm.stele_chart.plan import Layout, Pod
from deploy.helm.stele_chart.release import Release
from deploy.helm.stele_chart.state import Cluster, State
from tests.support.clusters import typed

RELEASE = Release("docs", "prod", revision="r")
STATEFULSET = {
    "metadata": {"annotations": {controller.REVISION: "r"}, "generation": 1},
    "spec": {"replicas": 3},
    "status": {"observedGeneration": 1, "updateRevision": "r"},
}


def test_only_the_values_choose_the_partitioning_of_a_cluster_with_an_identity(monkeypatch):
    monkeypatch.setattr(cli, "stele", lambda words, _: typed(words, Path.cwd())[1:])
    fixed = {"replication": {"partitions": 16}, "lifecycle": {"purge_bucket_s": 60}}
    identity = cli.create("old", ["--node=a1=127.0.0.1"], fixed, None)
    file = tomllib.loads(cli.create("new", ["--node=a1=127.0.0.1"], {}, identity)["operator.stele"])
    assert (file["replication"]["partitions"], file["lifecycle"]["purge_bucket_s"]) == (256, 3600)


@pytest.fixture
def commands_of(tmp_path, monkeypatch):
    """Run the controller against three healthy nodes, and return its `stele` commands."""
    places = [parse_host_spec(RELEASE.place(n, "z")) for n in range(3)]
    create_cluster_directory(tmp_path / "docs", *plan_secure_cluster("ab" * 16, places), "cd" * 32)
    files = {path.name: path.read_text() for path in (tmp_path / "docs").iterdir()}
    pod = Pod("machine", "z", "address", ready=True, revision="r")
    objects = {"docs": STATEFULSET} | {RELEASE.pod(n): pod for n in range(3)}

    def run(release, cluster_format=6, new_volumes=False, **state):
        commands, store, admin = [], MagicMock(), MagicMock()
        formats = {"format": cluster_format, "newest_format": 6}
        store.load.return_value = Cluster(files, State(accepted={}, renewed_s=4e9, **state))
        store.published_id.return_value = ""
        store.identity.return_value = None
        admin.layout.return_value = Layout(1, dict.fromkeys(range(3), "z"), known_by={0, 1, 2})
        admin.request.return_value = {"revoked": []}
        store.save = lambda cluster: setattr(store.load, "return_value", cluster)
        claims = {RELEASE.claim(n): {"metadata": {}} for n in range(3) if new_volumes}
        kubernetes = MagicMock(
            get=lambda _, name: (objects | claims).get(name),
            request=lambda _method, _kind, name, patch: claims[name].update(patch),
        )

        def stele(words, _):
            commands.append(" ".join(words))
            return json.dumps(formats), ""

        monkeypatch.setattr(cli, "stele", stele)
        monkeypatch.setattr(controller, "Store", lambda *_: store)
        monkeypatch.setattr(controller, "Admin", lambda *_: admin)
        monkeypatch.setattr(controller, "pod_of", lambda found: found)
        for _ in range(3):
            controller.Reconciliation(kubernetes, release).run()
        return commands

    return run


def test_upgrade_is_finalized_again_after_the_loss_of_all_volumes(commands_of):
    """Regression: the controller trusted its record, and the old format rejected the backup."""
    release = replace(RELEASE, finalize_format=6)
    assert commands_of(release, cluster_format=6, finalized_format=6) == []
    commands = commands_of(release, cluster_format=5, new_volumes=True, finalized_format=6)
    assert commands == ["upgrade status --output=json", "upgrade finalize"]
    assert commands_of(RELEASE, cluster_format=5, new_volumes=True) == []


@pytest.mark.parametrize(
    ("values", "supplied", "stored"),
    [
        ({}, None, "generated"),
        ({"identity_secret": "original"}, {"backup.key": "inherited"}, "inherited"),
        ({"existing_secret": "identity"}, {}, None),
    ],
)
def test_generated_backup_key_is_stored_only_in_a_secret_that_the_operator_saves(
    tmp_path, monkeypatch, values, supplied, stored
):
    places = [parse_host_spec(RELEASE.place(n, "z")) for n in range(3)]
    create_cluster_directory(tmp_path / "docs", *plan_secure_cluster("ab" * 16, places), "cd" * 32)
    files = {path.name: path.read_text() for path in (tmp_path / "docs").iterdir()}
    store = MagicMock(published_id=lambda: "", published_operator=dict)
    store.identity.return_value = None if supplied is None else ("ab" * 16, files | supplied)
    created = files | {"backup.key": "generated"}
    monkeypatch.setattr(cli, "create", lambda *given: created | (given[-1] or {}))
    monkeypatch.setattr(controller, "Store", lambda *_: store)
    reconciliation = controller.Reconciliation(MagicMock(), replace(RELEASE, **values))
    reconciliation._seen = controller.Observed(3, {}, 0.0, "r", {})
    reconciliation._create()
    assert store.save.call_args.args[0].files.get("backup.key") == stored


def test_restore_into_a_new_release_replays_the_receipts(commands_of):
    release = replace(RELEASE, restore_from="/backup/stele", restore_options=["--replay=/receipts"])
    commands = commands_of(release, restore_pending=True)
    assert commands == ["restore /backup/stele --replay=/receipts"]
