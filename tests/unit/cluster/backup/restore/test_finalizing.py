"""A restore finalizes only an empty cluster, and only up to the backup's format."""

from itertools import product
from types import SimpleNamespace

from cluster.backup.restore import finalizing as module
from cluster.terminal import print_stderr
from kvnode.topology.formats import NEWEST_FORMAT, ProcessUpgradeStatus, UpgradeView
from kvnode.views import routes


class Nodes(SimpleNamespace):
    def send_to_any(self, request):
        if request.route is not routes.UPGRADE and self.are_up:
            self.format = request.body or NEWEST_FORMAT
        node = ProcessUpgradeStatus("a2", "a", "ready" if self.are_up else "down", None)
        return UpgradeView(self.format, NEWEST_FORMAT, self.format == NEWEST_FORMAT, [node])


def test_cluster_gets_the_backups_format_or_a_warning(monkeypatch, capsys):
    monkeypatch.setattr(module, "is_empty", lambda nodes: nodes.is_empty)
    output, formats = SimpleNamespace(report=print, warn=print_stderr), range(6, NEWEST_FORMAT + 1)
    for saved, before, is_reported, is_empty, are_up, may_change in product(
        [0, *formats], formats, *[(False, True)] * 4
    ):
        nodes = Nodes(format=before, is_empty=is_empty, are_up=are_up)
        changed = module.restore_format(
            nodes, output, saved, before * is_reported, may_change=may_change
        )
        can_change = is_empty and are_up and may_change
        assert nodes.format == (max(saved, before) if can_change else before)
        assert changed == (nodes.format != before)
        is_warned = "stele upgrade finalize" in capsys.readouterr().err
        assert is_warned == (nodes.format < (saved or NEWEST_FORMAT))
