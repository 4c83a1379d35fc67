"""The search that tests of erasure share never passes because it cannot decrypt."""

import pytest

from cluster.audit import node_keys
from kvnode.storage.database import create_database
from kvnode.storage.sealing.node_keys import NodeKeys
from scripts.stage.cluster import ClusterError
from scripts.stage.search import search
from tests.contract.databases import put_sealed

SECRET, TRACES = b"s" * 32, {"content": b"swordfish"}


def test_search_fails_without_the_key_and_if_nothing_opens(tmp_path, monkeypatch):
    directory, keys = tmp_path / "a1", [tmp_path / "secret"]
    create_database(directory, {})
    put_sealed(directory, {b"h1": TRACES["content"]}, NodeKeys(SECRET))
    keys[0].write_text(SECRET.hex())
    assert search(directory, TRACES, keys)
    with pytest.raises(ClusterError, match="lacks the node key"):
        search(directory, TRACES)
    monkeypatch.setattr(node_keys, "_wrapping_key", lambda _: bytes(32))
    with pytest.raises(ClusterError, match="the control fails"):
        search(directory, TRACES, keys)
