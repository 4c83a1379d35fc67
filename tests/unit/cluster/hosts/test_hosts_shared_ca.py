"""Regions that are operated separately share one certificate authority."""

import json

from cluster.hosts import members
from kvnode.config.nodefile import read_trust_bundle
from tests.support.admin import fake_admin_api
from tests.support.commands import stele

NODES = ("--node=eu1=127.0.0.1,region=eu", "--node=us1=127.0.0.2,region=us")


def test_new_cluster_copied_from_another_shares_its_ca_only_if_requested(tmp_path, capsys):
    stele(capsys, "cluster", "new", str(tmp_path / "old"), *NODES)
    like = ("--like", str(tmp_path / "old"))
    stele(capsys, "cluster", "new", str(tmp_path / "drill"), *NODES, *like)
    stele(capsys, "cluster", "new", str(tmp_path / "same"), *NODES, *like, "--same-ca")
    old, drill, same = (
        read_trust_bundle(tmp_path / name / "eu1.stele") for name in ("old", "drill", "same")
    )
    assert old.secret == drill.secret == same.secret
    assert old.authority == same.authority != drill.authority
    assert (tmp_path / "same" / "ca.key").read_text() == (tmp_path / "old" / "ca.key").read_text()


def test_renewing_one_regions_certificates_leaves_other_regions_unchanged(
    tmp_path, capsys, monkeypatch
):
    root, contacted = tmp_path / "prod", []
    stele(capsys, "cluster", "new", str(root), *NODES)
    monkeypatch.setattr(members, "sync_config_files_from_nodes", lambda *_: False)
    fake_admin_api(monkeypatch, lambda node, _: contacted.append(node.id))
    before = read_trust_bundle(root / "us1.stele")
    out, _ = stele(
        capsys, "--cluster", str(root), "renew", "--region=eu", "--name=eu.test", "-ojson"
    )
    assert json.loads(out)["renewed"] == sorted(set(contacted)) == ["eu1"]
    assert read_trust_bundle(root / "us1.stele") == before
