"""Without its ticket, nothing returns a secret's content, confirms a guess of it, or uses it up.

Routes and commands come from their tables, so a new one fails until it is covered here. All tests
share one secure cluster, and the last one destroys its disks.
"""

import json
import re
import socket
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import typer
from aiohttp import web

from cluster.__main__ import build_app
from cluster.backup.format.manifest import read_manifest
from docservice.operations.tickets import TicketCodec
from docservice.redis.dispatch import _key_commands
from docservice.redis.metrics import RedisMetrics
from kvnode.admin.console.pages import Console
from kvnode.security.tokens import Scope
from kvnode.topology.ids import (
    derive_tenant_id_xor_mask,
    format_document_id,
    partition_of,
    xor_id_with_tenant_mask,
)
from kvnode.views import backup, routes
from scripts.programs.setting import PORT_OFFSET, REDIS_ENABLED
from scripts.stage.search import search, traces_of
from tests.cluster.hosts import Hosts
from tests.support.clusters import typed

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.real_starts]

PLACES = {"a1": "127.0.1.1", "a2": "127.0.1.2"}
PARTITIONS = 4
SETTINGS = (
    f"{REDIS_ENABLED}[replication]\ncopies = 2\npartitions = {PARTITIONS}\n"
    "[http]\nrequest_timeout_ms = 20000\n"
)
TENANTS = "", "shop"
CONTENT, CONTROL = b"the content of a secret", b"the content of a document"
SUBJECT, PURPOSE = "user:42", "login"
#: Each request is traced.
TRACEPARENT = f"00-{'1' * 32}-{'2' * 16}-01"
IS_REJECTED = "is the id of a secret"


class Stage:
    """A cluster with a waiting secret and a document for each tenant."""

    def __init__(self, hosts):
        self.hosts, self.node = hosts, hosts.nodes[0]
        self.operator = hosts.token(Scope.OPERATE)
        self.tokens = {
            tenant: hosts.token(*set(Scope) - {Scope.OPERATE}, tenant=tenant) for tenant in TENANTS
        }
        self.secrets = [self.create(tenant) for tenant in TENANTS]
        for tenant in TENANTS:
            put = "put", "--key", "control", "--subject", SUBJECT, "-c", "all", "--tenant", tenant
            hosts.stele(*put, content=CONTROL)
        self.traces = traces_of(CONTENT) | {"content in hex": CONTENT.hex().encode()}
        for secret in self.secrets:
            self.traces |= {f"ticket of {secret.id}": secret.ticket.encode()}
            self.traces |= {f"random bits of {secret.id}": secret.random}

    def send(self, port, token, method, path, body=None, *, is_stream=False):
        """Return a response's status, and its headers and body."""
        headers = {"Authorization": f"Bearer {token}", "traceparent": TRACEPARENT}
        if body is not None:
            headers["Content-Type"] = "application/json"
            body = body if isinstance(body, bytes) else json.dumps(body)
        with self.hosts.connection(self.node.host, port) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            read = response.readline() if is_stream else response.read()
            return SimpleNamespace(
                status=response.status, body=read, whole=bytes(response.headers) + read
            )

    def api(self, tenant, *request):
        return self.send(self.node.http_port, self.tokens[tenant], *request)

    def admin(self, *request, **options):
        return self.send(self.node.ops_port, self.operator, *request, **options)

    def create(self, tenant, subject=SUBJECT):
        fields = {"content": CONTENT.decode(), "purpose": PURPOSE, "subjects": [subject]}
        response = self.api(tenant, "POST", "/secrets", fields | {"ttl_seconds": 3000})
        assert response.status == 201, response.body
        made, secret = json.loads(response.body), bytes.fromhex(self.hosts.signing.secret)
        codec = TicketCodec(secret, bytes.fromhex(self.node.cluster_id), tenant)
        ticket = codec.parse_ticket(made["ticket"], PURPOSE)
        own_id = ticket.address.document_id
        stored_id = xor_id_with_tenant_mask(own_id, derive_tenant_id_xor_mask(secret, tenant))
        ids = {"id": format_document_id(own_id), "stored_id": stored_id}
        return SimpleNamespace(**made, **ids, tenant=tenant, random=ticket.random)

    def take(self, secret):
        fields = {"ticket": secret.ticket, "purpose": PURPOSE}
        return self.api(secret.tenant, "POST", "/secrets/take", fields)

    def status(self, secret):
        response = self.api(secret.tenant, "POST", "/secrets/status", {"handle": secret.handle})
        return json.loads(response.body)["status"]

    def names(self):
        """Yield each tenant with each id under which it might reach a secret."""
        for secret in self.secrets:
            yield secret.tenant, secret.id
            if secret.tenant:
                yield "", format_document_id(secret.stored_id)

    def check(self, what, output):
        """Assert that an output reveals nothing, and that the secrets are still waiting."""
        assert [name for name, trace in self.traces.items() if trace in output] == [], what
        assert {*map(self.status, self.secrets)} == {"waiting"}, what

    def run(self, *words, content=b""):
        code, out, err = typed(["--cluster", "prod", *words], self.hosts.root, content)
        assert "Usage:" not in err, words
        return code, " ".join((out + err).split())


def start(hosts):
    for name in PLACES:
        hosts.start(name)
    hosts.wait_ready()


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    with closing(Hosts(tmp_path_factory.mktemp("secrets"), SETTINGS, PLACES)) as hosts:
        start(hosts)
        yield Stage(hosts)


def api_bodies(name, handle):
    """Return the bodies for each operation that has one. ``name`` is a secret's id."""
    bulk = [{"op": op, "id": name} for op in ("read", "delete", "take")]
    guesses = [{"ticket": text, "purpose": PURPOSE} for text in (name, handle)]
    new = {"content": "other"}
    return {
        "POST /documents": [new | {"id": name}, new | {"idempotency_key": name}],
        "POST /documents/_bulk": [{"operations": [operation]} for operation in bulk],
        "PUT /objects/{key}": [b"other"],
        "POST /keys/hash": [{"keys": [name]}],
        "POST /subjects/documents": [{"subject": SUBJECT}, {"subject": SUBJECT, "limit": 1}],
        "POST /subjects/erase": [{"subject": name}],
        "POST /secrets": [new | {"purpose": PURPOSE, "ttl_seconds": 9, "id": name}],
        "POST /secrets/take": [*guesses, {"handle": handle}],
        "POST /secrets/status": [*guesses, {"handle": handle}],
        "POST /secrets/withdraw": [{"handle": name}],
    }


def test_document_api(stage):
    paths = json.loads(stage.api("", "GET", "/openapi.json").body)["paths"]
    handles = {secret.tenant: secret.handle for secret in stage.secrets}
    seen = b""
    for path, operations in paths.items():
        for method in sorted(operations.keys() - {"parameters"}):
            route, output = f"{method.upper()} {path}", b""
            for tenant, name in stage.names():
                has_body = "requestBody" in operations[method]
                bodies = api_bodies(name, handles[tenant])[route] if has_body else [None]
                for query in ("", f"?key={name}", "?erase=true", "?consistency=all"):
                    target = re.sub(r"{\w+}", name, path) + query
                    for body in bodies:
                        response = stage.api(tenant, method.upper(), target, body)
                        assert response.status < 500, (route, response.body)
                        if path.startswith("/documents/{id}"):
                            assert response.status == 400, route
                        output += response.whole
            stage.check(route, output)
            seen += output
    assert CONTROL in seen
    listed = stage.api("shop", "POST", "/subjects/documents", {"subject": SUBJECT}).body
    assert [secret["purpose"] for secret in json.loads(listed)["secrets"]] == [PURPOSE]
    assert stage.secrets[1].id.encode() not in listed


def test_redis_port(stage):
    def call(stream, *words):
        parts = (b"$%d\r\n%b\r\n" % (len(word), word.encode()) for word in words)
        stream.write(b"*%d\r\n%b" % (len(words), b"".join(parts)))
        stream.flush()
        reply = stream.readline()
        if re.fullmatch(rb"\$\d+\r\n", reply):
            reply += stream.read(int(reply[1:]) + 2)
        return reply + (stream.readline() if reply == b"*1\r\n" else b"")

    address = stage.node.host, stage.node.http_port + PORT_OFFSET
    commands = sorted(
        _key_commands(Mock(), RedisMetrics(), is_logged=False),
        key=lambda c: c.scope is Scope.CREATE,
    )
    for tenant, name in stage.names():
        raw = socket.create_connection(address, 30)
        with (
            stage.hosts.trust.wrap_socket(raw, server_hostname=address[0]) as connection,
            connection.makefile("rwb") as stream,
        ):
            assert call(stream, "AUTH", stage.tokens[tenant]) == b"+OK\r\n"
            assert CONTROL in call(stream, "GET", "control")
            for command in commands:
                more = ["900"] * (command.arity.start - 2)
                stage.check(command.name, call(stream, command.name, name, *more))


#: These admin routes take no document, and would disturb the cluster.
MANAGEMENT_ROUTES = {
    routes.ADOPT_NODE_KEYS,
    *(routes.CANCEL_JOB, routes.CHANGE_SETTINGS, routes.CONFIRM_CLOCK, routes.FINALIZE_UPGRADE),
    *(routes.RAISE_FORMAT, routes.RENEW_TOKEN),
    *(routes.TRUST, routes.RESTART, routes.DRAIN, routes.END_DRAIN, routes.LEAVE, routes.REPLACE),
    *(routes.SET_ADDRESS, routes.CONFIRM_WIPED, routes.STAGE_LAYOUT, routes.PLAN_LAYOUT),
    *(routes.COMMIT_LAYOUT, routes.REVERT_LAYOUT, routes.RAISE_COPIES, routes.REGION_GONE),
    *(routes.ADD_REGION, routes.RETIRE_REGION, routes.FORGET_REGION),
    *(routes.REGION_BACK, routes.ISSUE_TOKEN, routes.REVOKE_TOKENS, routes.SET_QUOTA),
    *(routes.RENEW_CERTIFICATE, routes.UPDATE_CREDENTIALS, routes.RESTORE_ACCESS),
    *(routes.FOLLOW, routes.UNFOLLOW, routes.FOLLOWER_MARK),
    *(routes.FOLLOWER_RESERVE, routes.FOLLOWER_CONFIRM, routes.FOLLOWER_GATE, routes.ACCEPT_LOSS),
}
ROUTES_BY_ID = routes.OWNERS, routes.TENANT_OWNERS, routes.RECOVER, routes.TENANT_RECOVER


def admin_bodies(stage, tenant, name):
    """Return the body for each other POST route. An erasure only searches, or misses."""
    document, dry = {"id": name, "tenant": tenant}, {"dry_run": True}
    erasure, period = {"erasure": "e" * 32}, {"selection": {"since_ms": 0}}
    stored_ids = msgspec.to_builtins([secret.stored_id for secret in stage.secrets])
    return {
        **dict.fromkeys((routes.RECOVER, routes.TENANT_RECOVER, routes.REPAIR), b""),
        routes.RECOVERY_CANDIDATES: period
        | {"position": {"partition": 0}, "end_partition": PARTITIONS},
        routes.RECOVERIES: period | dry | {"stored_ids": stored_ids},
        routes.LOOKUP: document,
        routes.HASH_FOR_ACCESS_LOG: document,
        routes.ERASE: {"key": f"unused {name}", "tenant": tenant},
        routes.ERASE_DOCUMENTS: erasure | dry | {"page": 0, "documents": [document]},
        routes.ERASE_SUBJECT: dry | {"subject": SUBJECT, "tenant": tenant},
        routes.ERASE_TENANT: dry | {"tenant": "shop"},
        routes.VERIFY_RECEIPTS: {"receipts": [name]},
        routes.REPLAY_ERASURE: {"receipt": name},
        routes.ERASURE_STATUS: erasure,
        routes.STORED_NAMES: {"tenant": tenant, "ids": [name], "subjects": [SUBJECT]},
        routes.RESTORE: {"lines": [{"id": name, "content": "replaced", "created_at_ms": 1}]},
        routes.BACKUP_QUERY: msgspec.msgpack.encode(backup.HintedWritesRequest(0)),
    }


def test_admin_api(stage):
    declared = [route for route in vars(routes).values() if isinstance(route, routes.AdminRoute)]
    for route in (route for route in declared if route not in MANAGEMENT_ROUTES):
        output = b""
        for tenant, name in stage.names():
            target = re.sub(r"{\w+}", name, route.path.replace("{tenant}", tenant or "shop"))
            target = routes.TRACE("1" * 32).target if route is routes.TRACE else target
            body = None if route.method == "GET" else admin_bodies(stage, tenant, name)[route]
            response = stage.admin(route.method, target, body, is_stream=route is routes.EVENTS)
            assert response.status < 500, (route.path, response.body)
            if route in (*ROUTES_BY_ID, routes.LOOKUP, routes.RESTORE):
                assert (response.status, b"a secret" in response.body) == (400, True), route.path
            output += response.whole
        stage.check(route.path, output)
    stage.check("metrics", stage.admin("GET", "/metrics").whole)


def test_backup_queries_return_no_row_of_a_secret(stage):
    def query(request, response_type):
        response = stage.admin("POST", routes.BACKUP_QUERY.path, msgspec.msgpack.encode(request))
        return msgspec.msgpack.decode(response.body, type=response_type)

    for secret in stage.secrets:
        partition = partition_of(secret.stored_id, PARTITIONS)
        request = backup.MerkleTreesRequest([partition], include_leaves=True)
        [tree] = query(request, backup.MerkleTreesResponse).trees
        first = tree.first_unexpired_ttl_bucket
        ranges = [backup.MerkleTreeRange(partition, backup.EXPIRING, first + n) for n in range(3)]
        for request in (
            backup.BackupPageRequest(ranges, include_json_lines=True, record_version=4),
            backup.RecordsByIdRequest([secret.stored_id], record_version=4),
        ):
            assert secret.stored_id not in [
                row.id for row in query(request, backup.BackupPage).rows
            ]


def test_console(stage):
    app, console = web.Application(), AsyncMock()
    console._node.own_settings.id = "a1"
    Console.add_routes(console, app)
    bodies = {
        "/ui/documents": {"content": "other"},
        "/ui/subjects/documents": {"subject": SUBJECT},
        "/ui/subjects/erase": {"subject": "somebody else"},
    }
    seen = b""
    for route in app.router.routes():
        path, output = route.resource.canonical, b""
        for tenant, name in stage.names():
            target = f"{re.sub(r'{[a-z]+}', name, path)}?tenant={tenant}&key={name}&erase=true"
            body = bodies.get(path, {}) if route.method == "POST" else None
            response = stage.admin(route.method, target, body)
            assert response.status < 500, (path, response.body)
            if "{id}" in path and route.method != "HEAD":
                assert IS_REJECTED.encode() in response.body, path
            output += response.whole
        stage.check(path, output)
        seen += output
    assert CONTROL in seen


#: The arguments of the commands that can show or change a document. NAME is a secret's id.
COMMANDS = {
    **dict.fromkeys(("get", "take", "owners", "trace", "recover"), ("NAME --tenant TENANT",)),
    "rm": ("NAME --tenant TENANT", "NAME --erase --tenant TENANT"),
    "put": ("--key NAME --tenant TENANT",),
    "erase": ("NAME --dry-run --tenant TENANT", f"--subject {SUBJECT} --dry-run --tenant TENANT"),
    "export": ("- --with-ids", "- --format csv", f"- --subject {SUBJECT} --tenant TENANT"),
    "load": ("--with-ids NAME.jsonl",),
    "backup": ("./backup", "verify backup --live"),
    "restore": ("backup",),
    "audit": ("disks guess",),
    "secret take": ("NAME --purpose login --tenant TENANT",),
    **dict.fromkeys(("secret status", "secret withdraw"), ("NAME --tenant TENANT",)),
    **dict.fromkeys(("status", "doctor", "ring", "hints", "traces", "repair"), ("",)),
    "access-log": ("--hash --id NAME --tenant TENANT",),
    "events": ("--no-follow",),
    "top": ("--once --interval 0.1",),
}
REJECTING_COMMANDS = "get", "take", "owners", "trace", "recover", "rm", "load"
#: These commands and groups manage processes, hosts and access, or create something new.
OTHER_COMMANDS = {
    *("up", "down", "clean", "start", "stop", "logs", "config", "replace", "trust", "clocks"),
    *("drain", "restart", "layout", "leave", "forget", "wiped", "upgrade", "region", "cluster"),
    *("run", "unit", "add", "renew", "rotate", "operator", "token", "tenant", "capacity", "edge"),
    *("prometheus", "secret create", "serve", "node-keys", "install"),
}


def command_names(group, prefix=""):
    for name, command in group.commands.items():
        if prefix + name not in OTHER_COMMANDS:
            is_group = hasattr(command, "commands")
            yield from command_names(command, f"{name} ") if is_group else [prefix + name]


def test_commands(stage):
    root, outputs = stage.hosts.root, {}
    (root / "guess").write_bytes(CONTENT)
    for _, name in stage.names():
        (root / f"{name}.jsonl").write_text(json.dumps({"id": name, "content": "replaced"}))
    for command in command_names(typer.main.get_command(build_app())):
        lines = {
            template.replace("NAME", name).replace("--tenant TENANT", f"--tenant={tenant}"): None
            for template in COMMANDS[command]
            for tenant, name in stage.names()
        }
        for line in lines:
            code, output = stage.run(*command.split(), *line.split(), content=b"other")
            if command in REJECTING_COMMANDS:
                assert (code, IS_REJECTED in output) == (2, True), output
            elif command in ("export", "backup", "restore", "erase", "audit"):
                assert code == 0, output
            stage.check(f"{command} {line}", output.encode())
            outputs[command] = outputs.get(command, "") + output
    (root / "guess").unlink()
    assert outputs.keys() == COMMANDS.keys()
    assert CONTROL.decode() in outputs["export"]
    assert f"A secret for '{PURPOSE}' has been waiting" in outputs["export"]
    assert "never finds a secret's content" in outputs["audit"]


def test_operator_with_all_files_finds_documents_but_no_secret(stage):
    """The search decrypts every row, and covers node files, logs and backups."""
    hosts = stage.hosts
    hosts.stele("backup", "./backup")
    found = {path.relative_to(hosts.root).parts[0] for path, _ in search(hosts.root, {"": CONTROL})}
    assert found == {"disks", "backup"}
    # The search does open the secrets' rows, and the backup has none of them.
    purpose = {"purpose": msgspec.msgpack.encode({"purpose": PURPOSE})[1:]}
    assert search(hosts.disk("a1"), purpose, [hosts.prod])
    assert search(hosts.root / "backup", purpose) == []
    assert search(hosts.root, stage.traces) == []
    assert stage.secrets[0].id in (hosts.root / "a1.log").read_text()


def test_withdrawal_and_erasures_use_a_secret_up(stage):
    stage.tokens["closed"] = stage.hosts.token(Scope.CREATE, Scope.TAKE, tenant="closed")
    withdrawn, by_id, by_subject = (stage.create("shop", f"user:{n}") for n in range(3))
    by_tenant = stage.create("closed")
    stage.api("shop", "POST", "/secrets/withdraw", {"handle": withdrawn.handle})
    for kind, words in {
        "documents": f"{by_id.id} --tenant shop",
        "subjects": "--subject user:2 --tenant shop",
        "tenants": "--tenant closed --all --yes",
    }.items():
        receipt = json.loads(stage.hosts.stele("erase", *words.split(), "-o", "json"))
        assert ([target["result"] for target in receipt[kind]], receipt["complete"]) == (
            ["erased"],
            True,
        )
    for secret in (withdrawn, by_id, by_subject, by_tenant):
        assert (stage.status(secret), stage.take(secret).status) == ("withdrawn", 410)
    stage.check("erasures", b"")


def test_tickets_still_work_once_and_no_restore_revives_them(stage):
    hosts = stage.hosts
    early, late = stage.secrets
    waiting, withdrawn = stage.create("shop"), stage.create("shop")
    stage.api("shop", "POST", "/secrets/withdraw", {"handle": withdrawn.handle})
    assert CONTENT in stage.take(early).body
    hosts.stele("backup", "./backup")
    assert read_manifest(hosts.root / "backup").record_version == 4
    assert CONTENT in stage.take(late).body
    assert [stage.take(secret).status for secret in stage.secrets] == [410, 410]
    assert search(hosts.root, stage.traces) == []
    metrics = stage.admin("GET", "/metrics").body.decode()
    for outcome in ("taken", "withdrawn"):
        assert f'stele_secret_requests_total{{outcome="{outcome}"}} 2.0' in metrics

    def export():
        return sorted(hosts.stele("export", "-", "--with-ids").splitlines())

    documents = export()
    assert len(documents) > len(TENANTS)
    for name in PLACES:
        hosts.lose(name)
    start(hosts)
    hosts.stele("restore", "backup")
    assert export() == documents
    secrets = early, late, waiting, withdrawn
    assert [stage.take(secret).status for secret in secrets] == [410] * 4
    assert [*map(stage.status, secrets)] == ["taken", "unknown", "unknown", "unknown"]
    hosts.stele("backup", "verify", "backup", "--live")
