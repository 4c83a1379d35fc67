"""Regions that are operated separately share one certificate authority."""

import json

from cluster.config.nodefile import read_trust
from cluster.hosts import members
from cluster.local import admin
from tests.unit.test_commands import stele

NODES = ("--node=eu1=127.0.0.1,region=eu", "--node=us1=127.0.0.2,region=us")


def test_like_keeps_the_authority_only_on_request(tmp_path, capsys):
    stele(capsys, "cluster", "new", str(tmp_path / "old"), *NODES)
    like = ("--like", str(tmp_path / "old"))
    stele(capsys, "cluster", "new", str(tmp_path / "drill"), *NODES, *like)
    stele(capsys, "cluster", "new", str(tmp_path / "same"), *NODES, *like, "--same-ca")
    old, drill, same = (
        read_trust(tmp_path / name / "eu1.stele") for name in ("old", "drill", "same")
    )
    assert old.secret == drill.secret == same.secret
    assert old.authority == same.authority != drill.authority
    assert (tmp_path / "same" / "ca.key").read_text() == (tmp_path / "old" / "ca.key").read_text()


def test_renew_for_one_region_leaves_the_others_alone(tmp_path, capsys, monkeypatch):
    root, contacted = tmp_path / "prod", []
    stele(capsys, "cluster", "new", str(root), *NODES)
    monkeypatch.setattr(members, "catch_up", lambda *_: False)
    monkeypatch.setattr(admin, "post", lambda *_: lambda node, _: contacted.append(node.id))
    before = read_trust(root / "us1.stele")
    out, _ = stele(
        capsys, "--cluster", str(root), "renew", "--region=eu", "--name=eu.test", "-ojson"
    )
    assert json.loads(out)["renewed"] == contacted == ["eu1"]
    assert read_trust(root / "us1.stele") == before
