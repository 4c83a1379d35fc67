"""``stele restore`` treats a cluster as empty only if its members have no data."""

from itertools import product
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from cluster.__main__ import build_app
from cluster.admin.api import NoResponse
from cluster.backup.format.manifest import read_manifest, write_manifest
from cluster.planner import plan_cluster
from kvnode.config.template import render_cluster_file
from kvnode.topology.formats import NEWEST_FORMAT
from kvnode.views import routes
from kvnode.views.backup import BackupClusterInfo, ClusterConfiguration
from tests.support.admin import fake_admin_api
from tests.support.backups import write_backup

SETTINGS = plan_cluster(cluster_id="5e" * 16, nodes=3, regions=1, port_base=8000, config=None)
CONFIGURATION = ClusterConfiguration({}, [], [], 3, {"a": 3}, [*SETTINGS.node])
#: The fenced partitions and the number of records of a node in each state.
STATES = {"fenced": ([0], 0), "empty": ([], 0), "in use": ([], 9), "fenced with data": ([0], 9)}


@pytest.fixture
def restore(tmp_path, monkeypatch):
    """Return a function that restores into nodes in the given states, or "down"."""
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    backup = write_backup(tmp_path / "backup", [])

    def run(*states, current=CONFIGURATION, saved=None):
        state_of, trusted = dict(zip(("a1", "a2", "a3"), states, strict=True)), []

        def respond(node, request):
            if state_of[node.id] == "down":
                raise NoResponse(f"{node.id} does not respond")
            if request.route is routes.TRUST:
                trusted.append(node.id)
            if request.route is routes.LIFECYCLE:
                fenced, records = STATES[state_of[node.id]]
                return SimpleNamespace(fenced_partitions=fenced, records=records)
            if request.route is routes.RING:
                return SimpleNamespace(owners=[[*state_of]])
            info = BackupClusterInfo(
                node.id,
                "a",
                SETTINGS.cluster_id,
                1,
                1,
                1,
                0,
                {},
                "",
                0,
                cluster_format=NEWEST_FORMAT,
            )
            return replace(info, configuration=current)

        fake_admin_api(monkeypatch, respond)
        write_manifest(backup, replace(read_manifest(backup), configuration=saved))
        words = ["restore", str(backup), "--var", str(tmp_path)]
        done = CliRunner().invoke(build_app("restore"), words, catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return SimpleNamespace(trusted=trusted, output=" ".join(done.output.split()))

    return run


@pytest.mark.parametrize(("second", "third"), [*product(["fenced", "empty"], [*STATES, "down"])])
def test_empty_disks_are_trusted_only_if_every_member_is_known_to_be_empty(restore, second, third):
    states = {"a1": "fenced", "a2": second, "a3": third}
    fenced = [name for name, state in states.items() if state == "fenced"]
    assert restore(*states.values()).trusted == (fenced if third in ("fenced", "empty") else [])


def test_empty_disks_are_not_trusted_if_the_members_are_unknown(restore):
    assert restore("fenced", "fenced", "fenced", current=None).trusted == []


def test_one_node_with_data_keeps_the_settings_of_the_cluster(restore):
    key = "hints.window_s"
    saved = replace(CONFIGURATION, settings={key: 5}, overridden=[key])
    assert "the cluster is in use" in restore("empty", "in use", "empty", saved=saved).output
