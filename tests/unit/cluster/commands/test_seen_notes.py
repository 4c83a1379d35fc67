"""`stele doctor` prints a note about the setup once, and every problem each time."""

from types import SimpleNamespace

import pytest

from cluster.commands.seen_notes import omit_seen_notes
from cluster.directory import ClusterDirectory
from kvnode.views.findings import Severity, make_finding

NOTE = make_finding("no-discard", "a1", why="/")
OTHERS = [make_finding("hints", "a1"), make_finding("no-backup", "documents")]


@pytest.fixture(params=["host", "operator"])
def cluster(request, tmp_path, monkeypatch):
    if request.param == "host":
        (tmp_path / "run").mkdir()
    else:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return SimpleNamespace(var=ClusterDirectory(tmp_path), id="ab" * 16)


def shown(cluster, *findings, has_all_nodes=True):
    return omit_seen_notes(cluster, findings, has_all_nodes=has_all_nodes)


def test_only_a_note_about_the_setup_is_omitted_from_later_runs(cluster):
    assert shown(cluster, NOTE, *OTHERS) == [NOTE, *OTHERS]
    assert shown(cluster, NOTE, *OTHERS) == OTHERS


def test_note_is_shown_again_once_it_has_changed_or_returned(cluster):
    shown(cluster, NOTE)
    shown(cluster, has_all_nodes=False)
    assert shown(cluster, NOTE) == []
    for changed in (
        make_finding("no-discard", "a1", why="/data"),
        make_finding("no-discard", "a1", why="/", severity=Severity.WARNING),
        NOTE,
    ):
        assert shown(cluster, changed) == [changed]


def test_note_is_always_shown_if_nothing_can_be_recorded(tmp_path):
    (tmp_path / "run/seen-notes").mkdir(parents=True)
    cluster = SimpleNamespace(var=ClusterDirectory(tmp_path), id="ab" * 16)
    assert shown(cluster, NOTE) == shown(cluster, NOTE) == [NOTE]
