"""A command that could not query a node says so, instead of reporting that all is well."""

from unittest.mock import Mock

import pytest

from cluster.admin.api import NoResponse
from cluster.commands.tables import print_findings
from cluster.hosts import rotation_status
from cluster.terminal import create_console
from kvnode.config.template import render_cluster_file
from kvnode.security.trust import Stage
from kvnode.views.traces import TracesView
from tests.support.admin import cluster_of_file, fake_admin_api
from tests.support.commands import SETTINGS, stele


@pytest.mark.parametrize(
    ("words", "response", "exit_code", "message"),
    [
        (["wiped", "a9"], Mock(disks=[]), 2, "a3 did not respond"),
        (["traces"], TracesView("a1", [], []), 1, "the nodes that respond have no trace"),
        (["trace", "1" * 32], TracesView("a1", [], ["a3"]), 1, "that respond have no trace"),
    ],
)
def test_an_empty_result_names_its_limit(
    tmp_path, monkeypatch, capsys, words, response, exit_code, message
):
    def respond(node, _):
        if node.id == "a3":
            raise NoResponse("Connection refused")
        return response

    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    fake_admin_api(monkeypatch, respond)
    assert message in "".join(stele(capsys, *words, "--var", str(tmp_path), exit_code=exit_code))


def test_doctor_gives_no_all_clear_for_credentials_that_it_could_not_check(monkeypatch, capsys):
    files, cluster = Mock(), cluster_of_file(SETTINGS)
    files.operator_file().expiry_finding.return_value = None
    files.operator_bundle.return_value = Mock(generation=0, stage=Stage(0, "complete"))
    monkeypatch.setattr(rotation_status, "ClusterFiles", lambda _: files)
    fake_admin_api(monkeypatch, Mock(side_effect=NoResponse("timed out")))
    findings = [*rotation_status.credentials_findings(cluster, SETTINGS.node[:1], [])]
    print_findings(findings, cluster.var.advice, create_console())
    out = capsys.readouterr().out
    assert "a1: did not report the credentials" in out
    assert out.endswith("some checks could not run\n")
