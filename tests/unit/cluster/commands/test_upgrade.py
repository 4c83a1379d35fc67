"""``stele upgrade`` believes only nodes that support this release's format."""

from types import SimpleNamespace

import pytest

from cluster.commands import upgrade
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
    advice = f"Older release on {outdated}: upgrade and restart each."
    assert run(monkeypatch, upgrade.finalize, upgraded) == (
        upgraded,
        f"Not finalized: the cluster stays at format {PREVIOUS}. {advice}",
        1,
    )
    posts, summary, _ = run(monkeypatch, upgrade.status, upgraded)
    assert (posts, summary.endswith(advice)) == ([], True)


def test_finalizing_reports_the_new_format(monkeypatch):
    summary = f"The upgrade is finalized: the cluster uses format {NEWEST_FORMAT}."
    assert run(monkeypatch, upgrade.finalize, ["a1", "a2", "a3"], True) == (["a1"], summary, 0)
