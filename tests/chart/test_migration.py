"""A pod migrates its volume only if the values say so, and the cluster is from an older release."""

from dataclasses import replace

import pytest

from deploy.helm.stele_chart import cli
from deploy.helm.stele_chart.startup import migrate_if_agreed
from deploy.helm.stele_chart.state import FORMAT_FILE, Cluster, State
from tests.chart.releases import RELEASE, files_of


@pytest.mark.parametrize(
    ("value", "reached", "initial", "is_migrated"),
    [
        (0, 0, "", False),
        (5, 5, "", False),
        (6, 0, "", True),
        (6, 0, "initial_format = 5", True),
        (0, 6, "initial_format = 5", True),
        (6, 6, "initial_format = 6", False),
    ],
)
def test_migration_needs_consent(tmp_path, monkeypatch, value, reached, initial, is_migrated):
    cluster = Cluster(files_of(3, tmp_path), State(finalized_format=reached))
    published = cluster.for_pods(replace(RELEASE, finalize_format=value))
    (file := tmp_path / "node.stele").write_text(initial)
    monkeypatch.setattr(cli, "stele", lambda words, _: (" ".join(words), ""))
    command = migrate_if_agreed(int(published.get(FORMAT_FILE, "0")), file, tmp_path)
    assert command == f"upgrade migrate {file} --directory={tmp_path}" * is_migrated


def test_rejected_migration_is_logged_and_does_not_stop_the_pod(tmp_path, monkeypatch):
    (file := tmp_path / "node.stele").touch()
    monkeypatch.setattr(cli, "stele", lambda *_: ("", "nodes are still running"))
    assert migrate_if_agreed(6, file, tmp_path) == "Not migrated: nodes are still running"
