"""A secure node and a standalone document service write one access log, and `stele` searches it."""

import gzip
import json
import re
import subprocess
from contextlib import closing
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import web

from kvnode.admin.access_trails import NOTERS, UNLOGGED_PATHS
from kvnode.admin.console.pages import Console
from kvnode.security.tokens import Scope
from kvnode.views import routes
from kvnode.views.backup import RootsRequest
from scripts.stage.cluster import wait_until
from tests.cluster.hosts import Hosts, ask, start_document_service
from tests.support.clusters import typed

pytestmark = pytest.mark.cluster

HOST = "127.0.1.1"
ADMIN_ROUTES = [route for route in vars(routes).values() if isinstance(route, routes.AdminRoute)]


class Stage:
    def __init__(self, hosts, file):
        self.hosts, self.file, self.node = hosts, file, hosts.nodes[0]
        self.client = hosts.token(*set(Scope) - {Scope.OPERATE}, tenant="shop")
        self.operator = hosts.token(Scope.OPERATE)

    def api(self, *request):
        with self.hosts.connection(HOST, self.node.http_port) as connection:
            return ask(connection, *request, bearer=self.client)

    def admin(self, method, target, body=None, token=None):
        """Return a request's status and its lines."""
        headers = {"Authorization": f"Bearer {token or self.operator}"}
        size = self.file.stat().st_size
        with self.hosts.connection(HOST, self.node.ops_port) as connection:
            connection.request(method, target, body, headers | {"Content-Type": "application/json"})
            status = connection.getresponse().status
        return status, [*map(json.loads, self.file.read_bytes()[size:].splitlines())]

    def create(self, subject, **fields):
        body = {"content": "private", "subjects": [subject], **fields}
        return self.api("POST", "/documents", body)[1]["id"]

    def search(self, *words, content=b""):
        words = ["--cluster", "prod", "access-log", *map(str, words)]
        return typed(words, self.hosts.root, content)

    def found(self, *options):
        """Return who has done what, according to the command."""
        code, out, err = self.search(self.file, "--tenant", "shop", "-o", "json", *options)
        assert code == 0, err
        lines = map(json.loads, out.splitlines())
        return [
            (line["via"], "operator" if "operator" in line else line["token"], line["op"])
            for line in lines
            if line["outcome"] == "ok"
        ]


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    root = tmp_path_factory.mktemp("access")
    (file := root / "logs" / "access.log").parent.mkdir()
    settings = (
        f'[log]\naccess = "{file}"\n[replication]\ncopies = 1\npartitions = 4\n'
        "[http]\nrequest_timeout_ms = 20000\n"
    )
    with closing(Hosts(root, settings, {"a1": HOST})) as hosts:
        hosts.start("a1")
        hosts.wait_ready()
        yield Stage(hosts, file)
    assert json.loads(file.read_bytes().splitlines()[-1])["op"] == "stop"


def console_routes():
    app = web.Application()
    console = Mock(_node=Mock(own_settings=Mock(id="a1")))
    for name in vars(Console):
        if name.startswith(("_show", "_send", "_proxy", "_redirect")):
            setattr(console, name, getattr(Console, name))
    Console.add_routes(console, app)
    return [(route.method, route.resource.canonical) for route in app.router.routes()]


def test_only_reports_are_unlogged_and_every_route_of_documents_is_noted():
    """A route of documents is recognised by its path, or by the module of its response."""
    unlogged = [route for route in ADMIN_ROUTES if route.path in UNLOGGED_PATHS]
    assert [route for route in unlogged if route in NOTERS and route.method == "GET"] == []
    names = re.compile("document|eras|backup|restore|lookup")
    assert {route for route in ADMIN_ROUTES if names.search(route.path)} - NOTERS.keys() == {
        *(routes.BACKUP_INFO, routes.STORED_NAMES, routes.VERIFY_RECEIPTS, routes.ERASURE_STATUS),
        *(routes.FOLLOWED_BACKUP, routes.FOLLOW, routes.UNFOLLOW, routes.FOLLOWER_MARK),
        *(routes.FOLLOWER_RESERVE, routes.FOLLOWER_CONFIRM, routes.FOLLOWER_GATE),
        routes.ACCEPT_LOSS,
    }


def test_every_route_of_the_operations_port_logs_a_rejected_token(stage):
    public = {"/readyz", "/ui/sign-in"}
    declared = [(route.method, route.path) for route in ADMIN_ROUTES] + console_routes()
    assert len(declared) > len(ADMIN_ROUTES) + 15
    for method, path in declared:
        if path not in public:
            status, lines = stage.admin(
                method, re.sub(r"{\w+}", "0" * 32, path), None, stage.client
            )
            assert status == 403, path
            assert [(line["token"], line["outcome"]) for line in lines] == [("shop", "forbidden")]


def test_every_route_that_takes_a_body_or_a_document_logs_its_operator(stage):
    assert stage.admin("GET", routes.STATUS.path) == (200, [])
    for route in (*NOTERS, routes.STORED_NAMES, routes.ISSUE_TOKEN, routes.CHANGE_SETTINGS):
        for name in ("nonsense", "01936f5e-7b7c-7000-8000-0000000000ff"):
            target = re.sub(r"{\w+}", name, route.path)
            status, [line] = stage.admin(route.method, target, '"\n' * (route.method == "POST"))
            assert status < 500, route.path
            assert (line["via"], line["token"], line["client"]) == ("admin", "shop", "127.0.0.1")


def test_follower_is_logged_when_it_starts_fails_or_retires_but_not_while_it_is_idle(stage):
    def send(route, body=None):
        status, lines = stage.admin(route.method, route.path, body and json.dumps(body))
        return status, len(lines)

    name = {"backup_id": "1" * 32}
    assert send(routes.FOLLOW, name) == (200, 1)
    with stage.hosts.connection(HOST, stage.node.ops_port) as connection:
        _, mark = ask(connection, "POST", routes.FOLLOWER_MARK.path, name, bearer=stage.operator)
    for route in (routes.FOLLOWER_MARK, routes.FOLLOWER_RESERVE, routes.FOLLOWER_CONFIRM):
        assert send(route, name | mark) == (200, 0)
        assert send(route, mark | {"backup_id": "invalid"}) == (400, 1)
    roots = msgspec.msgpack.encode(RootsRequest())
    assert stage.admin("POST", routes.BACKUP_QUERY.path, roots) == (200, [])
    assert send(routes.UNFOLLOW) == (200, 1)
    assert send(routes.FOLLOWER_CONFIRM, name | mark) == (409, 1)


def test_the_command_finds_everybody_who_has_touched_a_subject_after_its_erasure(stage):
    hosts, shop = stage.hosts, ("--tenant", "shop")
    read, shown, deleted = (stage.create("ann@example.com") for _ in range(3))
    stage.create("ann@example.com", idempotency_key="anns-key")
    stage.api("GET", f"/documents/{stage.create('bob@example.com')}")
    port = start_document_service(hosts)
    with hosts.connection("127.0.0.1", port) as service:
        assert ask(service, "GET", f"/documents/{read}", bearer=stage.client)[0] == 200
    assert stage.admin("GET", f"/ui/documents/{shown}?tenant=shop")[0] == 200
    stage.api("DELETE", f"/documents/{deleted}")
    hosts.stele("recover", deleted, *shop)
    hosts.stele("backup", "./backup")
    hosts.stele("restore", "backup")
    hosts.stele("get", "--key", "anns-key", *shop)
    hosts.stele("erase", "--key", "anns-key", "--yes", *shop)
    hosts.stele("erase", "--subject", "ann@example.com", "--yes", *shop)

    def by_operator(*operations):
        return [("admin", "operator", operation) for operation in operations]

    created, copied = ("http", "shop", "create"), by_operator("backup", "restore")
    erased = by_operator("erase-subject")
    assert stage.found("--id", read) == [created, ("http", "shop", "read"), *copied, *erased]
    assert stage.found("--id", shown) == [created, ("console", "shop", "read"), *copied, *erased]
    by_commands = [*copied, ("http", "operator", "read"), *by_operator("erase"), *erased]
    assert stage.found("--key", "anns-key") == [created, *by_commands]
    name = json.loads(stage.file.read_bytes().splitlines()[-1])["operator"]
    assert stage.found("--key", "anns-key", "--by", name) == by_commands
    everything = stage.found("--subject", "ann@example.com")
    assert everything.count(("http", "shop", "read")) == 1
    assert everything.count(copied[0]) == 5, "with the deleted document and its copy"
    assert {("http", "shop", "delete"), *by_operator("recover", "erase")} <= {*everything}
    assert stage.found("--subject", "nobody") == []

    code, out, err = stage.search(stage.file, "--id", read, *shop)
    assert re.search(rf"docservice-{port} +token shop +127.0.0.1 \(http\) +shop +read +ok", out)
    assert (code, f"a1, docservice-{port}" in err) == (0, True)
    assert stage.search("--hash", "--id", read, *shop)[1].strip() in out
    private = "private", "ann@", "anns-key", read, stage.client[-20:], stage.operator[-20:]
    assert [text for text in private if text in stage.file.read_text()] == []


def test_the_command_reports_gaps_foreign_lines_and_bad_arguments(stage, tmp_path):
    for _ in range(4):
        stage.create("cy")
    lines = stage.file.read_bytes().splitlines(keepends=True)
    ours = [line for line in lines if b'"node":"a1"' in line]
    cy = "--subject", "cy", "--tenant", "shop"
    (older := tmp_path / "access.log.2.gz").write_bytes(gzip.compress(b"".join(ours[:-2])))
    code, _, err = stage.search("-", older, older, *cy, content=b"".join(ours[-2:]))
    assert (code, "found 4 operations" in err) == (0, True)
    assert ("covered: a1 from" in err, "warning" in err) == (True, False), err
    assert json.loads(ours[0])["incarnation"] == 1
    code, _, err = stage.search("-", older, *cy, content=ours[-1])
    assert (code, "gap: the files lack 1 line of a1" in err) == (1, True)
    code, _, err = stage.search("-", *cy, content=ours[-1].replace(b'"run":"', b'"run":"0'))
    assert (code, "another cluster" in err) == (1, True)
    older.write_bytes(older.read_bytes()[:-9])
    code, _, err = stage.search(older, stage.file, *cy)
    assert (code, "found 4 operations" in err, f"{older} cannot be read" in err) == (1, True, True)
    for words in ([*cy], [stage.file, *cy, "--key", "k"], ["--hash"]):
        assert stage.search(*words)[0] == 2, words


@pytest.mark.needs("logrotate")
@pytest.mark.parametrize("method", ["create", "nocreate", "copytruncate"])
def test_logrotate_loses_no_line(stage, tmp_path, method):
    options = "\n".join(("rotate 9", "compress", "delaycompress", method))
    (config := tmp_path / "conf").write_text(f"{stage.file} {{\n{options}\n}}\n")
    count = 0

    def is_written_to_new_file():
        nonlocal count
        stage.create(method)
        count += 1
        return stage.file.exists() and stage.file.stat().st_size

    for _ in range(2):
        subprocess.run(["logrotate", "-f", "-s", tmp_path / "state", config], check=True)
        wait_until(is_written_to_new_file)
        assert b"\0" not in stage.file.read_bytes()
    files = sorted(stage.file.parent.iterdir())
    code, _, err = stage.search(*files, "--subject", method, "--tenant", "shop")
    assert (code, f"found {count} operations" in err, files[-1].suffix) == (0, True, ".gz"), err


def test_a_node_that_cannot_write_its_log_serves_and_is_reported(stage):
    directory, written = stage.file.parent, stage.file.read_bytes()
    for file in directory.iterdir():
        file.unlink()
    directory.rmdir()

    def is_reported():
        assert stage.create("dee")
        return "gap in its access log" in stage.hosts.stele("doctor", exit_code=None)

    try:
        wait_until(is_reported)
        code, _, err = stage.search("-", content=written)
        assert (code, "a1 has failed to write lines after" in err) == (1, True)
        with stage.hosts.connection(HOST, stage.node.ops_port) as connection:
            connection.request(
                "GET", "/metrics", None, {"Authorization": f"Bearer {stage.operator}"}
            )
            metrics = connection.getresponse().read()
        assert re.search(rb"\nstele_access_log_lost_lines_total [1-9]", metrics)
    finally:
        directory.mkdir()
        wait_until(stage.file.exists)
