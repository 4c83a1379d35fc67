"""Every command, with an outdated operator file, with a revoked one, and with no node running.

The commands come from the parser, so a new one is tested without being listed here.
"""

import errno
import json
import shutil
from contextlib import closing

import pytest
import typer

from cluster.__main__ import build_app
from cluster.admin import api
from cluster.admin.cluster import Cluster
from cluster.secure.files import ClusterFiles
from kvnode.storage.sealing.node_keys import NodeKey
from kvnode.views import routes
from scripts.stage.cluster import wait_until
from tests.cluster.hosts import Hosts
from tests.support.clusters import typed

pytestmark = pytest.mark.cluster

#: The arguments that make a command reach the cluster. a2 is the node that joined later.
ARGUMENTS = {
    **dict.fromkeys(("get", "owners", "put", "trace"), "--key kept"),
    **dict.fromkeys(("rm", "take", "recover"), "--key other"),
    **dict.fromkeys(("start", "stop", "logs", "drain", "leave", "forget", "wiped"), "a2"),
    **dict.fromkeys(("operator new", "operator revoke", "tenant limit"), "shop"),
    **dict.fromkeys(("token new", "token revoke"), "shop"),
    "access-log": "--hash --key kept",
    "add": "a3=127.0.1.4,region=a --no-wait",
    "backup": "./new-backup",
    "config set": "log.documents_per_s 5",
    "config unset": "log.documents_per_s",
    "edge config": "--listen 127.0.0.1:8080 --certificate edge.pem",
    "erase": "--key kept --dry-run",
    "events": "--no-follow",
    "export": "export.jsonl",
    "layout stage": "--weight a2=2",
    "load": "../documents.jsonl",
    "node-keys adopt": "abcdef",
    "node-keys retire": f"../node-keys {NodeKey(bytes(32)).name}",
    "region back": "b",
    "region gone": "b --yes",
    "region retire": "b --yes",
    "repair": "--no-wait",
    "replace": "a2 --in-place",
    "restart": "--all",
    "restore": "../backup",
    "secret create": "--purpose login --ttl 60",
    "secret take": "--purpose login",
    "token renew": "../token",
    "top": "--once --interval 0.1",
    "trust": "a2 --yes",
}
#: These act on local processes, and only print the equivalent for other hosts.
LOCAL = {"serve", "up", "down", "clean", "start", "stop", "logs"}
#: These use only the operator's files, and report nothing about the cluster.
FILES_ONLY = {"operator new", "prometheus config"}
#: These authenticate with ca.key, which a revoked operator does not have.
NEED_CA_KEY = {"operator new", "renew", "rotate start", "rotate finish"}
#: These are also needed before the first node starts.
GENERATORS = {"edge config", "prometheus targets"}
#: The requests that would change the shared cluster for later tests.
LASTING = {
    *(routes.DRAIN, routes.LEAVE, routes.REPLACE, routes.RESTART, routes.TRUST),
    *(routes.STAGE_LAYOUT, routes.REGION_GONE, routes.REGION_BACK, routes.RETIRE_REGION),
    *(routes.RENEW_CERTIFICATE, routes.UPDATE_CREDENTIALS),
}


def commands_with_a_cluster(command, *path):
    # An audit takes only keys from the cluster's directory, and has its own test.
    if path != ("audit",) and any(parameter.name == "var" for parameter in command.params):
        yield " ".join(path)
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from commands_with_a_cluster(subcommand, *path, name)


every_command = pytest.mark.parametrize(
    "command", list(commands_with_a_cluster(typer.main.get_command(build_app())))
)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """A cluster that a2 has joined, with a copy of the operator's directory for each state."""
    root, places = (
        tmp_path_factory.mktemp("commands"),
        {"a1": "127.0.1.1,region=a", "b1": "127.0.1.2,region=b"},
    )
    settings = "[replication]\ncopies = 1\npartitions = 4\n[http]\nrequest_timeout_ms = 3000\n"
    with closing(Hosts(root, settings, places)) as hosts:
        outdated = hosts.var.cluster_file.read_text()
        for name in places:
            hosts.start(name)
        hosts.wait_ready()
        hosts.stele("add", "a2=127.0.1.3,region=a", "--no-wait")
        hosts.start("a2")
        wait_until(lambda: "finished" in hosts.stele("layout", "commit", exit_code=None), 120)
        hosts.wait_ready()
        hosts.stele("put", "--key", "kept", content=b"text")
        wait_until(lambda: run(hosts, "prod", "owners")[0] == 0)
        hosts.stele("backup", "./backup")
        hosts.stele("token", "new", "renewed", "--file", str(root / "token"))
        (root / "documents.jsonl").write_text('{"content": "text"}\n')
        (root / "node-keys").touch(0o600)
        (root / "node-keys").write_text(f"{'1' * 64}\n{'0' * 64}\n")
        hosts.stele("operator", "new", "former")
        Cluster(hosts.var).send_to_all(routes.REVOKE_TOKENS("operator:former"))
        (root / "revoked").mkdir()
        (hosts.prod / "operator-former.stele").rename(root / "revoked/operator.stele")
        nowhere = hosts.var.cluster_file.read_text().replace('"127.0.1.', '"127.0.2.')
        for state, text in {"outdated": outdated, "stopped": nowhere}.items():
            (shutil.copytree(hosts.prod, root / state) / "operator.stele").write_text(text)
        yield hosts


def run(hosts, state, command, *more):
    """Run a command in a new copy of an operator's directory. Returns its exit code and output."""
    copy = shutil.copytree(hosts.root / state, hosts.root / "copy")
    words = f"--cluster . {command} {ARGUMENTS.get(command, '')}".split()
    try:
        code, out, err = typed([*words, *more], copy, b"text")
    finally:
        shutil.rmtree(copy)
    assert "Usage:" not in err, f"add the arguments of `stele {command}` to ARGUMENTS"
    return code, " ".join((out + err).split())


@pytest.fixture
def contacted(monkeypatch):
    """The nodes that get a request, apart from that for the members. Nothing lasting is sent."""
    send, names = api.send, set()

    def record(node, request, *_, **options):
        if request.route is not routes.CLUSTER:
            names.add(node.id)
        if request.route in LASTING:
            raise api.RequestRejected("not in this test")
        # On a busy machine, a short timeout would make a command choose another node.
        return send(node, request, 60, **options)

    monkeypatch.setattr(api, "send", record)
    return names


@pytest.fixture
def read_only(monkeypatch):
    def fail(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(ClusterFiles, "write_settings_to_all_files", fail)
    # Settings for the files are deliberately copied only from the first contacts.
    monkeypatch.setattr("cluster.hosts.members._fetch_settings", lambda *_: {})


@every_command
@pytest.mark.usefixtures("read_only")
def test_an_outdated_read_only_file_works_like_a_current_one(hosts, contacted, command):
    def observe(state):
        contacted.clear()
        code, output = run(hosts, state, command)
        # The cluster's health may change between the two runs.
        is_health = command in ("status", "doctor", "ring") and code in (0, 1)
        return "health" if is_health else code, sorted(contacted), "127.0.1.3" in output

    assert observe("outdated") == observe("prod")


@every_command
def test_a_revoked_file_gets_no_success_and_learns_why(hosts, command):
    code, output = run(hosts, "revoked", command)
    if command in NEED_CA_KEY:
        assert (code, "ca.key is missing" in output) == (2, True), output
    elif command in LOCAL | FILES_ONLY:
        assert code == (2 if command in LOCAL else 0), output
    else:
        assert code == (1 if command == "doctor" else 3), output
        assert "was revoked" in output


@every_command
def test_no_success_is_reported_while_no_node_runs(hosts, command):
    code, output = run(hosts, "stopped", command)
    if command in GENERATORS:
        assert (code, "No node responds, so this is based only on" in output) == (0, True)
    elif command in LOCAL | FILES_ONLY | {"rotate finish"}:
        assert code == (0 if command in FILES_ONLY else 2), output
    else:
        assert code == (1 if command in ("doctor", "renew") else 3), output
        assert "replication factor" not in output


def test_a_later_member_that_is_down_is_reported(hosts, monkeypatch):
    send = api.send

    def without_a2(node, request, *_, **options):
        assert request.route is not routes.RESTART
        if node.id == "a2":
            raise api.NoResponse("Connection refused") from ConnectionRefusedError()
        return send(node, request, 60, **options)

    monkeypatch.setattr(api, "send", without_a2)
    assert "Not checked: a2 did not respond" in run(hosts, "outdated", "config set")[1]
    targets = json.loads(run(hosts, "outdated", "prometheus targets")[1])
    assert [target["labels"]["node"] for target in targets] == ["a1", "b1", "a2"]
    code, output = run(hosts, "outdated", "restart")
    assert (code, "ssh root@127.0.1.3 " in output) == (1, True), output
    assert "a2 cannot be queried" in run(hosts, "outdated", "rotate status")[1]


def test_audit_needs_neither_a_node_nor_a_valid_operator_file(hosts):
    hosts.stele("put", "--key", "audited", content=b"the audited text")
    words = ["--cluster", ".", "audit", str(hosts.root / "disks")]
    # This directory has only an operator file, and so no node key.
    code, out, _ = typed(words, hosts.root / "revoked", b"an absent text")
    assert (code, "lacks the node key" in out) == (1, True)
    for state, keys in {"outdated": [], "revoked": ["--keys", "../prod"], "stopped": []}.items():
        for text, code in ((b"the audited text", 1), (b"an absent text", 0)):
            result = typed([*words, *keys], hosts.root / state, text)
            assert (result[0], "Found the text" in result[1]) == (code, bool(code))


def test_a_node_serves_every_declared_route(hosts):
    for route in vars(routes).values():
        if isinstance(route, routes.AdminRoute):
            target = route(*["x"] * route.path.count("{")).target
            with api.open_response(hosts.nodes[0], target, 60, method="PATCH") as response:
                assert route.method in response.getheader("Allow", ""), route
