"""``stele upgrade`` believes only nodes that support this release's format."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster.commands import upgrade
from cluster.errors import CommandError
from kvnode.topology.formats import NEWEST_FORMAT, ProcessUpgradeStatus, UpgradeView
from kvnode.views import routes
from tests.simulation.cluster import settings_of
from tests.support.admin import cluster_of_file, fake_admin_api

PREVIOUS = NEWEST_FORMAT - 1


def run(monkeypatch, command, upgraded, can_finalize=False):
    """Run a command in a cluster of the previous format. Returns the POSTs, text and exit code."""
    settings, posts, printed = settings_of(), [], []
    statuses = [
        ProcessUpgradeStatus(node.id, "a", "ready" if node.id in upgraded else "outdated", PREVIOUS)
        for node in settings.node
    ]

    def respond(node, request):
        if request.route is routes.FINALIZE_UPGRADE:
            posts.append(node.id)
            if can_finalize:
                return UpgradeView(NEWEST_FORMAT, NEWEST_FORMAT, True, statuses)
        if node.id in upgraded:
            return UpgradeView(PREVIOUS, NEWEST_FORMAT, False, statuses)
        return UpgradeView(PREVIOUS, PREVIOUS, True, [])

    def show(_, *lines, exit_code=0):
        printed.extend((lines[-1], exit_code))

    fake_admin_api(monkeypatch, respond)
    command(SimpleNamespace(cluster=cluster_of_file(settings), print_final_result=show))
    return posts, *printed


@pytest.mark.parametrize(("upgraded", "outdated"), [([], "a1, a2, a3"), (["a2"], "a1, a3")])
def test_older_nodes_do_not_report_the_upgrade_as_finalized(monkeypatch, upgraded, outdated):
    monkeypatch.setattr("cluster.admin.upgrade.OLDEST_PEER_FORMAT", PREVIOUS)
    advice = f"Older release on {outdated}: upgrade and restart each."
    assert run(monkeypatch, upgrade.finalize, upgraded) == (
        upgraded,
        f"Not finalized: the cluster stays at format {PREVIOUS}. {advice}",
        1,
    )
    posts, summary, _ = run(monkeypatch, upgrade.status, upgraded)
    assert (posts, summary.endswith(advice)) == ([], True)


def test_finalizing_says_that_sealing_starts(monkeypatch):
    monkeypatch.setattr(upgrade, "SEALING_FORMAT", NEWEST_FORMAT)
    _, summary, exit_code = run(monkeypatch, upgrade.finalize, ["a1", "a2", "a3"], True)
    assert ("seals its existing rows" in summary, exit_code) == (True, 0)


def test_status_and_finalizing_mention_secrets(monkeypatch):
    monkeypatch.setattr(upgrade, "SECRETS_FORMAT", NEWEST_FORMAT)
    nodes = ["a1", "a2", "a3"]
    assert f"Secrets need format {NEWEST_FORMAT}" in run(monkeypatch, upgrade.status, nodes)[1]
    assert "can now create secrets" in run(monkeypatch, upgrade.finalize, nodes, True)[1]


def test_cluster_that_this_release_cannot_serve_is_sent_to_release_0_3(monkeypatch):
    monkeypatch.setattr("cluster.admin.upgrade.OLDEST_SERVED_FORMAT", NEWEST_FORMAT)
    _, summary, _ = run(monkeypatch, upgrade.status, [])
    assert "install release 0.3 on each, or stop all nodes and migrate" in summary


def test_cluster_that_may_have_nodes_before_0_6_is_sent_to_that_release(monkeypatch):
    monkeypatch.setattr("cluster.admin.upgrade.OLDEST_PEER_FORMAT", NEWEST_FORMAT)
    assert "first to 0.6 if it is older" in run(monkeypatch, upgrade.status, [])[1]


def test_rolling_restart_needs_a_node_of_release_0_6(monkeypatch):
    newest = {"a1": 7, "a2": 6, "a3": 8}
    fake_admin_api(monkeypatch, lambda node, _: UpgradeView(6, newest[node.id], False, []))
    call = SimpleNamespace(cluster=cluster_of_file(replace(settings_of(), initial_format=6)))
    upgrade.require_neighbouring_release(call)
    newest["a3"] = 7
    with pytest.raises(
        CommandError, match=r"a1 runs a release before 0\.6, so nothing was changed"
    ):
        upgrade.require_neighbouring_release(call)
