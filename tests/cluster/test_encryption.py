"""Real nodes: what a copy of a disk reveals, rotations, and wrong or missing node keys.

The decryptor is ``cluster.audit``, which follows FORMAT.md and shares no code with the engine.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from cluster.audit.search import audit
from cluster.secure.key_sources import find_node_keys
from kvnode.security.tokens import Scope
from kvnode.storage.sealing.node_keys import NodeKey
from scripts.stage.cluster import call, wait_until
from scripts.stage.disks import fill
from scripts.stage.search import search
from tests.cluster.hosts import WITHIN_S, Hosts, ask
from tests.support.clusters import QUICK, typed
from tests.support.mounts import small_disk
from tests.support.pages import section

pytestmark = pytest.mark.cluster

MANUAL = section("docs/encryption.md#rotating-a-key") + section("docs/reference/chart.md#node-keys")
MIB = 1 << 20
MARK = re.compile(rb"secret-\d{8}")
ONE_HOST = {"a1": "127.0.1.1"}
ONE_COPY = "[replication]\ncopies = 1\npartitions = 4\n"


def revealed(directory, *sources):
    """Return the marks that a directory reveals to someone who also has some files."""
    result = audit(directory, MARK.findall, 15, find_node_keys(directory, sources).keys)
    return {
        mark.decode() for file in result.files.values() for mark in file.sealed | file.plaintext
    }


def copy_of(directory, target):
    return shutil.copytree(directory, target, ignore=shutil.ignore_patterns("filler", "ballast"))


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def write_list(path, *keys):
    """Replace a list atomically, and return the name of its first key."""
    draft = path.with_name("draft")
    draft.touch(0o600)
    draft.write_text("".join(f"{key.hex()}\n" for key in keys))
    draft.rename(path)
    return NodeKey(keys[0]).name


def stop(hosts):
    hosts.running["a1"].terminate()
    assert hosts.running["a1"].wait(WITHIN_S) == 0


def set_storage(hosts, old, new):
    file = hosts.prod / "a1.stele"
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))


def codes(stele):
    findings = json.loads(stele("doctor", "-o", "json", exit_code=None))["findings"]
    return {finding["code"] for finding in findings}


def test_a_copy_of_a_full_disk_reveals_nothing_and_everything_with_the_node_file(tmp_path):
    with closing(Hosts(tmp_path, ONE_COPY, ONE_HOST)) as hosts:
        set_storage(hosts, "disk_low_bytes = 268435456", "disk_low_bytes = 0")
        hosts.disk("a1").mkdir(parents=True)
        with small_disk(hosts.disk("a1"), 64 * MIB):
            hosts.start("a1")
            try:
                hosts.wait_ready()
                assert "node-key-beside-data" not in codes(hosts.stele)
                live = create_until_the_disk_is_full(hosts)
            finally:
                hosts.running["a1"].kill()
                hosts.running["a1"].wait()
            copy = copy_of(hosts.disk("a1"), tmp_path / "stolen")
            (hosts.disk("a1") / "filler").unlink()
            hosts.start("a1")
            try:
                hosts.wait_ready()
            finally:
                stop(hosts)
        assert revealed(copy) == set()
        assert revealed(copy, hosts.prod / "a1.stele") >= live
        code, out, _ = typed(["audit", "stolen"], tmp_path, min(live).encode())
        assert (code, "lacks the node key" in out, "ot found" in out) == (1, True, False)


def create_until_the_disk_is_full(hosts):
    """Return the marks of the acknowledged documents."""
    (node,), token, live = hosts.nodes, hosts.token(Scope.CREATE), set()
    for batch in range(1000):
        marks = [f"secret-{batch:04}{number:04}" for number in range(200)]
        body = {"operations": [{"op": "create", "content": mark} for mark in marks]}
        with hosts.connection(node.host, node.http_port) as connection:
            _, response = ask(connection, "POST", "/documents/_bulk", body, bearer=token)
        statuses = [result["status"] for result in response.get("results", ())]
        live |= {mark for mark, status in zip(marks, statuses, strict=False) if status == 201}
        if set(statuses) != {201}:
            assert batch, response
            return live
        if not batch:
            fill(hosts.disk("a1") / "filler")
    pytest.fail("the node never noticed its full disk")


def run_as_printed(commands, directory, old_key, **environment):
    """Run commands from the manual, and return their exit code."""
    path = f"{directory}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
    shell = ["/bin/sh", "-c", commands.replace("9b07e4", old_key)]
    env = os.environ | environment | {"PATH": path}
    return subprocess.run(shell, cwd=directory, env=env, check=False).returncode


def test_after_a_rotation_no_current_key_opens_a_snapshot_from_before_a_take(
    make_cluster, tmp_path
):
    keys, old_list = tmp_path / "node-keys", tmp_path / "old-list"
    old = write_list(keys, os.urandom(32))
    shutil.copy(keys, old_list)
    setting = f'[storage]\nnode_keys = "{keys}"\n'
    cluster = make_cluster(config=QUICK.replace("[storage]\n", setting))
    cluster.up()

    def run_manual_step(number):
        block = re.findall(r"(?s)```sh\n(.*?)```", MANUAL)[number]
        return run_as_printed(block, tmp_path, old, STELE_CLUSTER=str(cluster.var.root))

    def usage():
        status = json.loads(cluster.stele("status", "-o", "json", exit_code=None).stdout)
        return {key["name"]: key for key in status["node_keys"]}

    url, directory = f"{cluster.http_url('a1')}/documents", cluster.var.node_directory("a1")
    taken, kept = "secret-00000001", "secret-00000002"
    ids = {
        mark: call("POST", f"{url}?w=all", {"content": mark}).json["id"] for mark in (taken, kept)
    }
    cluster.send_signal("a1", signal.SIGSTOP)
    snapshot = copy_of(directory, tmp_path / "snapshot")
    cluster.send_signal("a1", signal.SIGCONT)
    assert call("POST", f"{url}/{ids[taken]}/take").status == 200
    assert revealed(snapshot, cluster.var.root) == {taken, kept}

    cluster.stop("a3")
    assert run_manual_step(0) == 0
    wait_until(lambda: usage()[old]["unconfirmed"] == ["a3"] and len(usage()) == 3)
    wait_until(lambda: not usage()[old]["first_on"] and not usage()[old]["needed_by"])
    assert not usage()[old]["unused"]
    assert run_manual_step(1) == 1, "a3 still needs the key"
    cluster.restore_all_nodes()
    wait_until(lambda: f"node key {old} is unused on all nodes" in cluster.stele("status").stdout)
    assert run_manual_step(1) == 0
    wait_until(lambda: old not in usage())

    # The snapshot's tables are tried with the current key files too.
    shutil.copytree(directory, snapshot / "now", ignore=shutil.ignore_patterns("*.l*"))
    assert revealed(snapshot, cluster.var.root) == {kept}
    shutil.rmtree(snapshot / "now")
    assert revealed(snapshot, cluster.var.root) == set()
    assert revealed(snapshot, old_list) == {taken, kept}
    cluster.stop("a1")
    cluster.restore_all_nodes()
    assert call("GET", f"{url}/{ids[kept]}?r=all").json["content"] == kept
    cluster.stele("backup", "./backup")
    for key in (keys, old_list):
        secret = key.read_text().strip()
        traces = {"hex": secret.encode(), "raw": bytes.fromhex(secret)}
        assert search(cluster.directory, traces) == []


def test_a_wrong_or_missing_key_stops_a_node_and_changes_no_file(tmp_path):
    keys, key, other = tmp_path / "a1.keys", os.urandom(32), os.urandom(32)
    name = write_list(keys, key)
    with closing(Hosts(tmp_path, ONE_COPY, ONE_HOST)) as hosts:
        file, directory = hosts.prod / "a1.stele", hosts.disk("a1") / "a1"

        def assert_refused(cause):
            before = files_in(hosts.disk("a1"))
            hosts.start("a1")
            assert hosts.running["a1"].wait(WITHIN_S) == 1
            event = json.loads((tmp_path / "a1.log").read_text().splitlines()[-1])
            assert (event["event"], cause in event["detail"]) == ("node.refused", True), event
            assert files_in(hosts.disk("a1")) == before

        def start():
            hosts.start("a1")
            hosts.wait_ready()

        start()
        hosts.stele("put", "--key", "kept", content=b"secret-00000001")
        (derived,) = json.loads(hosts.stele("status", "-o", "json"))["node_keys"]
        assert "node-key-beside-data" in codes(hosts.stele)
        # A crash leaves files that a start would otherwise rewrite.
        hosts.running["a1"].kill()
        hosts.running["a1"].wait()
        set_storage(hosts, hosts.signing.secret, other.hex())
        assert_refused(derived["name"])
        set_storage(hosts, other.hex(), hosts.signing.secret)

        set_storage(hosts, 'node_keys = ""', 'node_keys = "../{node}.keys"')
        start()
        wait_until(lambda: "from the cluster secret" not in hosts.stele("status"))
        keys.unlink()
        wait_until(lambda: "node-keys-unreadable" in codes(hosts.stele))
        code, _, error = typed(["--cluster", "prod", "restart", "a1"], tmp_path)
        assert (code, "could not start again" in error) == (1, True)
        assert hosts.stele("get", "--key", "kept") == "secret-00000001"
        stop(hosts)

        set_storage(hosts, "\nnode_keys", "\n# node_keys")
        assert_refused("storage.node_keys")
        set_storage(hosts, "# node_keys", "node_keys")
        assert_refused("cannot read the node keys")
        keys.touch(0o600)
        assert_refused("is not a list of node keys")
        write_list(keys, other)
        assert_refused(name)
        before, arguments = files_in(directory), ["--node", "a1", "--directory", directory]
        tool = [sys.executable, "-m", "kvnode.storage", "--take-back", "--cluster-file", file]
        done = subprocess.run([*tool, *arguments], capture_output=True, text=True, check=False)
        assert (done.returncode, name in done.stderr, files_in(directory)) == (1, True, before)

        write_list(keys, other, key)
        start()
        assert hosts.stele("get", "--key", "kept") == "secret-00000001"
        assert not list(directory.glob("damaged-*"))


def change_list(hosts, verb, file):
    """Create a list or add a key, and return the new key's name."""
    code, out, err = typed(["node-keys", verb, str(file), "-o", "json"], hosts.root)
    assert code == 0, err
    return json.loads(out)["keys"][0]


def start_with_a_document(hosts, keys):
    set_storage(hosts, 'node_keys = ""', f'node_keys = "{keys}"')
    hosts.start("a1")
    hosts.wait_ready()
    hosts.stele("put", "--key", "kept", content=b"secret-00000001")


def restart_and_read(hosts):
    stop(hosts)
    hosts.start("a1")
    hosts.wait_ready()
    assert hosts.stele("get", "--key", "kept") == "secret-00000001"


def test_the_advice_of_doctor_saves_a_running_node_whose_list_is_lost(tmp_path):
    with closing(Hosts(tmp_path, ONE_COPY, ONE_HOST)) as hosts:
        old = change_list(hosts, "create", keys := tmp_path / "node-keys")
        start_with_a_document(hosts, keys)
        keys.unlink()
        change_list(hosts, "create", keys)
        wait_until(lambda: "node-key-removed" in codes(hosts.stele))
        hosts.stele("node-keys", "adopt", old, exit_code=1)
        advice = re.search(r"(node-keys adopt \w+)`", hosts.stele("doctor", exit_code=1))
        hosts.stele(*advice[1].split())
        wait_until(lambda: "node-key-removed" not in codes(hosts.stele))
        restart_and_read(hosts)


@pytest.mark.needs("systemd-creds")
def test_a_credential_is_rotated_with_a_restart_after_each_change(tmp_path):
    source, encrypted, loaded = (tmp_path / name for name in ("node-keys", "encrypted", "loaded"))

    def load_credential():
        """Give the service a read-only copy, which has passed through systemd's own format."""
        loaded.unlink(missing_ok=True)
        # This kind of key needs neither root nor a TPM.
        tool = ["systemd-creds", "--name=node-keys", "--with-key=tpm2-absent"]
        subprocess.run([*tool, "encrypt", source, encrypted], check=True)
        subprocess.run([*tool, "decrypt", encrypted, loaded], check=True)
        loaded.chmod(0o400)

    with closing(Hosts(tmp_path, ONE_COPY, ONE_HOST)) as hosts:
        old = change_list(hosts, "create", source)
        load_credential()
        start_with_a_document(hosts, loaded)
        assert "systemd credential" in typed(["node-keys", "add", "encrypted"], tmp_path)[2]
        change_list(hosts, "add", source)
        hosts.stele("node-keys", "retire", "node-keys", old, exit_code=1)
        load_credential()
        restart_and_read(hosts)
        wait_until(lambda: f"{old} is unused" in hosts.stele("status"))
        hosts.stele("node-keys", "retire", "node-keys", old)
        load_credential()
        restart_and_read(hosts)
        assert old not in hosts.stele("status")


#: Its Secret is the file that the node reads. The verb in FAILING fails.
FAKE_KUBECTL = """#!/bin/sh
case $1 in
"$FAILING") exit 1 ;;
get) base64 < "$SECRET" ;;
create) cat node-keys ;;
patch) cp patch.json "$SECRET.next" && mv "$SECRET.next" "$SECRET" ;;
exec) shift 3; "$@" --cluster "$PROD" ;;
esac
"""


def test_the_commands_for_kubernetes_rotate_a_secret_or_leave_it_alone(tmp_path):
    add = re.search(r'(?s)cd "\$\(mktemp.*?\n\n', MANUAL)[0]
    retire = re.sub("stele node-keys add.*", re.search("kubectl exec.*retire.*", MANUAL)[0], add)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/kubectl").touch(0o700)
    (tmp_path / "bin/kubectl").write_text(FAKE_KUBECTL)
    with closing(Hosts(tmp_path, ONE_COPY, ONE_HOST)) as hosts:
        old = change_list(hosts, "create", secret := tmp_path / "secret")
        start_with_a_document(hosts, secret)
        paths = {"SECRET": str(secret), "PROD": str(hosts.prod), "TMPDIR": str(tmp_path)}

        def changes_secret(commands, failing=""):
            before = secret.read_text()
            code = run_as_printed(commands, tmp_path, old, FAILING=failing, **paths)
            assert bool(code) == (secret.read_text() == before)
            return not code

        assert [changes_secret(add, verb) for verb in ("get", "create", "")] == [False, False, True]
        wait_until(lambda: f"{old} is unused" in hosts.stele("status"))
        assert [changes_secret(retire, verb) for verb in ("exec", "", "")] == [False, True, False]
        restart_and_read(hosts)
