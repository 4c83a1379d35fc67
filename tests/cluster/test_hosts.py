"""A secure cluster on three hosts, simulated by loopback addresses, and its clients."""

import json
import signal
import subprocess
import sys
from contextlib import closing
from io import BufferedReader, BytesIO
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import expect

from cluster.admin import api
from cluster.backup.format.reading import open_backup, unpack_tar_backup
from cluster.keys.key_file import read_keys
from kvnode.security.tokens import Scope
from scripts.browser import chromium, open_page
from scripts.stage.cluster import complete_lines, wait_until
from scripts.stage.disks import DISK_FINDINGS
from tests.cluster.hosts import PLACES, WITHIN_S, Hosts, ask, start_document_service

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Three hosts that run, and are ready."""
    hosts = Hosts(tmp_path_factory.mktemp("hosts"))
    with closing(hosts):
        for name in PLACES:
            hosts.start(name)
        hosts.wait_ready()
        yield hosts


def test_commands_work_against_a_remote_cluster(hosts):
    """The commands are the same as on one host, and need only the cluster directory."""
    document = hosts.stele("put", content=b"hello").strip()
    assert hosts.stele("get", document) == "hello"
    assert '"deleted": true' in hosts.stele("rm", document, "-o", "json")
    assert "https://127.0.1.1:" in hosts.stele("status")
    hosts.stele("put", content=b"has no backup")
    assert "[no-backup]" in hosts.stele("doctor", exit_code=1)
    hosts.stele("config", "set", "lifecycle.backup_required", "false")

    def is_healthy():
        findings = json.loads(hosts.stele("doctor", "-o", "json", exit_code=None))["findings"]
        return {finding["code"] for finding in findings} <= DISK_FINDINGS

    # A busy node may be reported for a moment.
    wait_until(is_healthy)
    assert hosts.stele("doctor").endswith("nothing needs to be done\n")
    for command in ("ring", "hints", "traces", "layout", "top --once", "events --no-follow"):
        hosts.stele(*command.split())


def test_application_tokens_can_be_issued_and_revoked(hosts):
    """The token is the only output on stdout, so that scripts can capture it."""
    token = hosts.stele("token", "new", "till", "--allow", "create,read", "--days", "1")
    assert (token.count("\n"), token.count(".")) == (1, 2)
    hosts.stele("token", "revoke", "till")
    hosts.stele("tenant", "limit", "till", "--requests-per-s", "50")
    known = json.loads(hosts.stele("token", "list", "-o", "json"))
    assert [one["name"] for one in known["revoked"]] == ["till"]
    assert known["quotas"]["till"]["requests_per_s"] == 50


def test_document_is_readable_via_every_node_and_a_document_service(hosts):
    """Reads use HTTPS and a token. Without a token they are rejected."""
    port = start_document_service(hosts)
    bearer, body = hosts.token(Scope.CREATE, Scope.READ), {"content": "known to all"}
    with hosts.connection(hosts.nodes[0].host, hosts.nodes[0].http_port) as first:
        assert ask(first, "POST", "/documents", body)[0] == 401
        status, made = ask(first, "POST", "/documents?w=all", body, bearer=bearer)
    assert status == 201
    path = f"/documents/{made['id']}"
    for at in (*((node.host, node.http_port) for node in hosts.nodes), ("127.0.0.1", port)):
        with hosts.connection(*at) as connection:
            assert ask(connection, "GET", path, bearer=bearer)[1]["content"] == "known to all"
            assert ask(connection, "DELETE", path, bearer=bearer)[0] == 403


def test_load_command_and_put_command_both_store_documents_for_the_given_tenant(hosts, tmp_path):
    """Other tenants can't see the documents. An operator must name the tenant."""
    (tmp_path / "docs.jsonl").write_text('{"content": "one"}\n{"content": "two"}\n')
    load = ("load", str(tmp_path / "docs.jsonl"), "--tenant", "shop", "-o", "json")
    assert json.loads(hosts.stele(*load))["read_back"] == 2
    document = hosts.stele("put", "--tenant", "shop", content=b"three").strip()
    assert hosts.stele("get", document, "--tenant", "shop") == "three"
    hosts.stele("get", document, "--patience", "0", exit_code=1)


def test_certificate_renewal_keeps_connections_open(hosts):
    """Renewal works by a command, which also renews the operator's certificate, or by SIGHUP."""
    node, file = hosts.nodes[1], hosts.prod / "a2.stele"
    operators = (hosts.prod / "operator.stele").read_text()
    before = file.read_text()

    def number():
        with hosts.connection(node.host, node.http_port) as connection:
            connection.connect()
            return connection.sock.getpeercert()["serialNumber"]

    first, bearer = number(), hosts.token(Scope.READ)
    with hosts.connection(node.host, node.http_port) as connection:
        assert ask(connection, "GET", "/documents/none", bearer=bearer)[0] == 400
        renewed = json.loads(hosts.stele("renew", "-o", "json"))
        assert renewed == {"renewed": ["a1", "a2", "a3"], "silent": []}
        assert number() != first
        assert ask(connection, "GET", "/documents/none", bearer=bearer)[0] == 400
    assert (hosts.prod / "operator.stele").read_text() != operators
    with api.open_response(node, "/metrics", 30.0) as answer:
        name = 'stele_certificate_expires_timestamp_seconds{certificate="node"}'
        assert name in answer.read().decode()
    file.write_text(before)
    hosts.running["a2"].send_signal(signal.SIGHUP)
    wait_until(lambda: number() == first)
    log = hosts.root / "a2.log"
    wait_until(lambda: "\n".join(complete_lines(log)).count('"certificate.renewed"') >= 2)
    hosts.wait_ready()


@pytest.mark.needs("chromium")
def test_operator_can_sign_in_to_and_out_of_the_console(hosts):
    """This uses a phone's screen.

    All nodes are shown, though the browser distrusts their certificates.
    """
    console = f"https://{hosts.nodes[0].host}:{hosts.nodes[0].ops_port}/ui"
    size: Any = {"width": 390, "height": 780}
    said: list[str] = []
    with (
        chromium() as browser,
        browser.new_context(ignore_https_errors=True, viewport=size) as context,
    ):
        page = open_page(context, console, said)
        page.get_by_label("Operator token").fill(hosts.token(Scope.OPERATE))
        page.get_by_role("button", name="Sign in").click()
        page.wait_for_url("**/ui")
        expect(page.locator(".node.ready")).to_have_count(3, timeout=WITHIN_S * 1000)
        assert page.evaluate("document.documentElement.scrollWidth") <= size["width"]
        page.get_by_label("Content").fill("typed")
        page.get_by_role("button", name="Create").click()
        page.get_by_text("Created.").wait_for()
        page.get_by_label("Tenant").fill("shop")
        page.get_by_role("button", name="Create").click()
        page.get_by_text("Created.").wait_for()
        page.get_by_role("button", name="Inspect").click()
        page.get_by_text("Its stored id is").wait_for()
        assert page.locator("#inspected").get_by_text("created, 5 B").count()
        assert page.evaluate("document.documentElement.scrollWidth") <= size["width"]
        page.get_by_role("button", name="Sign out").click()
        page.get_by_label("Operator token").wait_for()
        page.goto(console)
        assert page.url.endswith("/ui/sign-in")
    assert said == []


def test_remote_cluster_can_be_backed_up_to_a_directory_or_a_stream(hosts, tmp_path):
    """A second run to the same directory adds only the new data."""
    first, target = hosts.stele("put", "-c", "all", content=b"first").strip(), tmp_path / "backup"
    hosts.stele("backup", str(target))
    second = hosts.stele("put", "-c", "all", content=b"second").strip()
    taken = json.loads(hosts.stele("backup", str(target), "-o", "json"))
    assert (taken["records"], taken["unread"], taken["doubtful_partitions"]) == (1, {}, [])
    verify = ("backup", "verify", str(target), "--live", "-o", "json")
    compared = json.loads(hosts.stele(*verify))
    assert compared["documents"] == taken["documents"] >= 2
    assert not any(compared["live"].values())
    stream = [sys.executable, "-m", "cluster", "--cluster", str(hosts.prod), "backup", "-"]
    packed = subprocess.run(stream, check=True, stdout=subprocess.PIPE).stdout
    with subprocess.Popen(stream, stdout=subprocess.PIPE) as unread:
        unread.stdout.close()
        assert unread.wait(WITHIN_S) == 1
    keys = read_keys(hosts.var.backup_key_file)
    unpacked = unpack_tar_backup(BufferedReader(BytesIO(packed)), "the stream", keys)
    for backup in (open_backup(target, keys), unpacked):
        assert backup.manifest.is_fully_encrypted
        contents = {line.id: line.content for line in backup.newest_records()}
        assert (contents[first], contents[second]) == ("first", "second")
    restored = json.loads(hosts.stele("restore", str(target), "-o", "json"))
    assert (restored["known"], restored["restored"]) == (taken["documents"], 0)


def test_add_command_plans_a_node_join_and_forget_command_cancels_the_join(hosts):
    """``add`` creates the node file. Nothing changes until the node runs and joins the layout."""
    add = ("add", "a4=127.0.1.4", "--no-wait", "-o", "json")
    made = json.loads(hosts.stele(*add))
    assert json.loads(hosts.stele(*add)) == made, "it was interrupted, and is typed again"
    assert Path(made["file"]).name == "a4.stele"
    assert "staged: a4 joins" in hosts.stele("layout")
    hosts.stele("forget", "a4")
    assert not (hosts.root / made["file"]).exists()
    assert "staged" not in hosts.stele("layout")


def test_add_command_reports_too_few_copies_even_if_it_does_not_wait(tmp_path):
    with closing(Hosts(tmp_path, "[replication]\ncopies = 1\n")) as hosts:
        for node in hosts.nodes:
            hosts.start(node.id)
        hosts.wait_ready()
        output = hosts.stele("add", "a4=127.0.1.4", "--no-wait")
    assert "the replication factor is 1" in output
    assert "config set replication.copies 3" in output


def test_lost_host_can_be_replaced_by_one_at_another_address(hosts):
    """The new host's empty disk is detected, and the other nodes find its new address."""
    document = hosts.stele("put", "-c", "all", content=b"kept").strip()
    hosts.lose("a2")
    hosts.stele("replace", "a2=127.0.1.22", "--no-wait")
    hosts.start("a2")
    hosts.wait_ready()
    found = json.loads(hosts.stele("owners", document, "-o", "json"))
    assert {one["node"] for one in found["replicas"] if one["record"]} == {"a1", "a2", "a3"}
