"""Erased content leaves the files of real nodes. ``scripts.erasure`` runs the full scenarios."""

import json

import pytest

from scripts.erasure.scenario import Scenario, configuration
from scripts.stage.cluster import call
from scripts.stage.search import search, traces_of

pytestmark = pytest.mark.cluster


@pytest.mark.parametrize(
    "deadline_s", [None, pytest.param(8.0, marks=pytest.mark.long)], ids=["command", "deadline"]
)
def test_erasure_removes_content_from_both_regions_and_the_backup(make_cluster, deadline_s):
    cluster = make_cluster(regions=2, config=configuration(2, deadline_s))
    cluster.up()
    scenario = Scenario(cluster, print, is_quick=True)
    scenario.by_deadline(deadline_s) if deadline_s else scenario.by_command()


def test_erase_is_reported_as_partial_while_a_copy_of_a_corrupt_database_exists(single):
    content = "a secret that is erased at once"
    created = call("POST", f"{single.http_url('a1')}/documents", {"content": content}).json
    directory = single.var.root / "nodes" / "a1"
    assert search(directory, traces_of(content.encode()))
    aside = directory / "damaged-20260101T000000Z"
    aside.mkdir()
    try:
        printed = single.stele("erase", created["id"], exit_code=1).stdout
    finally:
        aside.rmdir()
    assert "partial" in printed
    assert aside.name in printed
    assert search(directory, traces_of(content.encode())) == []
    receipt = json.loads(single.stele("erase", created["id"], "-o", "json").stdout)
    assert (receipt["complete"], receipt["id"]) == (True, created["id"])
    assert "was erased" in single.stele("recover", created["id"], exit_code=1).stderr


@pytest.mark.parametrize(
    "request_",
    [{}, {"id": "x"}, {"key": ""}, {"key": "k", "tenant": "t"}, {"key": "k", "erased_at_ms": -1}],
)
def test_an_invalid_erase_request_is_rejected(single, request_):
    assert call("POST", f"{single.ops_url('a1')}/admin/erase", request_).status == 400
