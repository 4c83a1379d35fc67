"""``stele erase`` and ``stele rm`` report what they found, with nodes of either release."""

import hashlib
import json
from base64 import b64encode
from contextlib import closing
from uuid import uuid4

import pytest

from cluster.admin import api
from docservice.client import Client
from kvnode.security.tokens import Scope
from scripts.stage.cluster import call, wait_until
from tests.cluster.hosts import PLACES, Hosts

pytestmark = pytest.mark.cluster
ERASING_COMMANDS = [["erase"], ["rm", "--erase"]]


def create(cluster):
    url = f"{cluster.http_url('a1')}/documents?consistency=all"
    return call("POST", url, {"content": "a secret"}).json["id"]


def outcome(cluster, *words):
    done = cluster.stele(*words, "-o", "json", exit_code=None)
    return done.returncode, json.loads(done.stdout)["result"]


def assert_recovered_copy_is_erased(cluster, command):
    original = create(cluster)
    cluster.stele("rm", original)
    copy = json.loads(cluster.stele("recover", original, "-o", "json").stdout)["id"]
    done = cluster.stele(*command, original)
    assert copy in done.stdout + done.stderr
    assert "was erased" in cluster.stele("recover", copy, exit_code=1).stderr


@pytest.mark.parametrize("command", ERASING_COMMANDS, ids=" ".join)
def test_recovered_copy_is_erased_and_named(single, command):
    assert_recovered_copy_is_erased(single, command)


@pytest.mark.parametrize("command", ERASING_COMMANDS, ids=" ".join)
def test_only_a_document_that_was_found_is_reported_as_erased(single, command):
    document, unknown = create(single), str(uuid4())
    assert outcome(single, *command, document) == (0, "erased")
    assert outcome(single, *command, document) == (0, "already_erased")
    for name in ([unknown], ["--key", unknown]):
        assert outcome(single, *command, *name) == (1, "not_found")
        assert outcome(single, *command, *name, "--missing-ok") == (0, "not_found")
        assert outcome(single, *command, *name) == (1, "not_found")
        done = single.stele(*command, *name, exit_code=1)
        assert "not found" in done.stdout + done.stderr


def test_receipt_for_one_document_has_the_fields_of_release_0_2(single):
    receipt = json.loads(single.stele("erase", create(single), "-o", "json").stdout)
    types = dict.fromkeys(("cluster_id", "id", "tenant", "requested_by", "erased_at"), str)
    types |= {"erased_at_ms": int, "nodes": list, "complete": bool, "pending": list}
    assert {name: type(receipt[name]) for name in types} == types
    assert "last_backup_at" in receipt
    assert receipt["nodes"][0].keys() >= {
        *("node", "region", "state", "completed_at"),
        *("removed_from", "rewritten_bytes", "set_aside", "reason"),
    }


def test_receipt_for_a_missing_document_has_every_field_and_confirms_nothing(single):
    found, missing = (
        json.loads(single.stele("erase", document, "-o", "json", exit_code=None).stdout)
        for document in (create(single), str(uuid4()))
    )
    assert missing.keys() == found.keys()
    assert (missing["complete"], missing["nodes"], missing["erased_at"]) == (False, [], None)
    assert call("POST", f"{single.ops_url('a1')}/admin/erase", {"id": missing["id"]}).status == 409


def test_output_has_neither_the_content_nor_its_checksum(single):
    content, key, subject = b"code 493817", str(uuid4()), str(uuid4())
    digest = hashlib.sha256(content).digest()
    traces = (
        "493817",
        b64encode(content)[:12].decode(),
        digest.hex()[:8],
        b64encode(digest)[:8].decode(),
    )
    for target in (["--key", key], ["--subject", subject]):
        single.stele("put", *target, content=content)
        printed = ""
        for options in (["--dry-run"], ["--generation", "9"], []):
            done = single.stele("erase", *target, *options, "-o", "json", exit_code=None)
            printed += done.stdout + done.stderr
        assert '"complete":true' in printed.replace(" ", "")
        assert [trace for trace in traces if trace in printed] == []


def test_rm_erases_the_other_documents_before_it_fails(single):
    done = single.stele("rm", "--erase", str(uuid4()), create(single), "-o", "json", exit_code=1)
    lines = map(json.loads, done.stdout.splitlines())
    assert [(line["deleted"], line["erased"]) for line in lines] == [(False, False), (True, True)]


def test_plain_rm_reports_an_unknown_document_and_still_blocks_its_key(single):
    key = str(uuid4())
    assert outcome(single, "rm", create(single)) == (0, "deleted")
    assert outcome(single, "rm", "--key", key) == (0, "not_found")
    assert outcome(single, "erase", "--key", key) == (1, "not_found")
    single.stele("put", "--key", key, content=b"text", exit_code=1)


def test_node_that_is_down_is_named_and_gets_the_erasure_later(cluster):
    unknown = [str(uuid4()) for _ in ERASING_COMMANDS]
    cluster.kill("a3")
    for command, document in zip(ERASING_COMMANDS, unknown, strict=True):
        quickly = ["--timeout-s", "0"] * (command == ["erase"])
        done = cluster.stele(*command, document, *quickly, exit_code=1)
        assert "a3 could not be checked" in done.stdout + done.stderr
    cluster.restore_all_nodes()
    for document in unknown:
        url = f"{cluster.http_url('a3')}/documents/{document}?consistency=all"
        assert call("GET", url).status == 410
        assert outcome(cluster, "erase", document) == (1, "not_found")


def test_wrong_tenant_is_not_found_even_after_an_erasing_delete_in_that_tenant(tmp_path):
    with closing(Hosts(tmp_path)) as hosts:
        for name in PLACES:
            hosts.start(name)
        hosts.wait_ready()
        document = hosts.stele("put", "--key", "k", "--tenant", "shop", content=b"text").strip()
        url = api.base_url(hosts.nodes[0], hosts.nodes[0].http_port)
        with Client(url, token=hosts.token(Scope.DELETE), ca=hosts.trust) as client:
            client.delete(document, erase=True)
        for command in ERASING_COMMANDS:
            for name in ([document], [document, "--tenant", "Shop"], ["--key", "k"]):
                receipt = json.loads(hosts.stele(*command, *name, "-o", "json", exit_code=1))
                assert (receipt["result"], receipt["other_tenants"]) == ("not_found", ["shop"])
        assert "pass --tenant shop" in hosts.stele("erase", document, exit_code=1)
        assert hosts.stele("get", document, "--tenant", "shop") == "text"
        printed = hosts.stele("erase", document, "--tenant", "shop")
        assert "tenant        shop\nresult        erased\n" in printed
        assert_tenant_is_erased_only_after_confirmation(hosts)


def assert_tenant_is_erased_only_after_confirmation(hosts):
    for tenant in ("bank", "bank", "shop"):
        document = hosts.stele("put", "--tenant", tenant, content=b"text").strip()
    bank = ["erase", "--all", "--tenant", "bank", "-o", "json"]
    hosts.stele(*bank, exit_code=1)
    for option in ("--dry-run", "--yes"):
        receipt = json.loads(hosts.stele(*bank, option))
        assert receipt["tenants"][0]["document_count"] == 2
        assert receipt["complete"] == (option == "--yes")
    assert "not found" in hosts.stele("erase", "--all", "--tenant", "Bank", "--yes", exit_code=1)
    assert hosts.stele("get", document, "--tenant", "shop") == "text"


def test_receipt_names_a_copy_of_a_key_file_and_the_file_systems_snapshots(make_cluster):
    cluster = make_cluster()
    cluster.up()
    document, directory = create(cluster), cluster.var.node_directory("a1")
    (directory / "keys.bak").write_bytes((directory / "KEYS.0").read_bytes())
    (directory / ".snapshot" / "hourly").mkdir(parents=True)
    assert "keys.bak, that may contain" in cluster.stele("erase", document, exit_code=1).stdout
    assert "keys.bak" in cluster.stele("doctor", exit_code=None).stdout
    (directory / "keys.bak").unlink()
    # The node looks at its file system only every few seconds.
    wait_until(lambda: "may keep old files in" in cluster.stele("erase", document).stdout)
