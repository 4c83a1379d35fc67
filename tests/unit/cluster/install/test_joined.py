"""The installation of a node file creates the host's list of node keys, and overwrites none."""

import sys
from pathlib import Path

from cluster.install import joined
from cluster.install.joined import JoinedHost
from kvnode.config.key_list import KeyListFile
from tests.support.clusters import typed


def plan_key_lists(root, setting):
    """Return the changes for a new host's lists, and its unit."""
    (root / "own.toml").write_text(f'[storage]\nnode_keys = "{setting}"\n')
    typed(["cluster", "new", "prod", "--config=own.toml", "--node=a1=127.0.1.1"], root)
    program = Path(sys.executable).with_name("stele")
    host = JoinedHost(program, root / "stele/node.stele", root / "prod/a1.stele")
    return [*host._key_lists()], host.earlier_unit


def test_an_empty_host_gets_a_new_list_once(tmp_path, monkeypatch):
    monkeypatch.setattr(joined, "DATA_DIRECTORY", tmp_path / "data")
    *creation, chown = plan_key_lists(tmp_path, "a.keys")[0]
    for change in creation:
        change.apply()
    assert KeyListFile(tmp_path / "stele/a.keys", tmp_path / "data").read()
    repeated, _ = plan_key_lists(tmp_path, "a.keys")
    assert [change.summary for change in repeated] == [chown.summary]


def test_a_credential_is_created_in_the_store_and_added_to_the_unit(tmp_path, monkeypatch):
    monkeypatch.setattr(joined, "DATA_DIRECTORY", tmp_path / "data")
    changes, unit = plan_key_lists(tmp_path, "/run/credentials/stele.service/test-list")
    assert changes[-1].summary.endswith("node-keys create /etc/credstore/test-list")
    assert "LoadCredential=test-list:/etc/credstore/test-list" in unit
