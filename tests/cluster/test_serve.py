"""``stele serve``: one node in the foreground, on which the other commands work."""

import json
import re
import signal
import socket
import subprocess
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import pytest
import stele
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from cluster.directory import ClusterDirectory
from cluster.local import healthcheck
from cluster.planner import plan_cluster
from kvnode.config.nodefile import read_trust_bundle
from kvnode.config.template import render_cluster_file
from kvnode.security.authority import expires_at_s
from scripts.stage.certificates import backdate
from scripts.stage.cluster import wait_until
from tests.cluster.served import WITHIN_S, Served

pytestmark = pytest.mark.cluster


@pytest.fixture
def served(tmp_path):
    with closing(Served(tmp_path)) as node:
        yield node


def paste(banner):
    """Run the printed commands in another directory, and return the content that they take."""
    script = banner.partition("take it:")[2]
    done = subprocess.run(
        ["bash", "-e", "-o", "pipefail", "-c", f"export no_proxy=127.0.0.1\n{script}"],
        cwd="/",
        capture_output=True,
        text=True,
        timeout=WITHIN_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)["content"]


def listening(served):
    """Return the node's listening sockets, as pairs of a port and whether it is on loopback."""
    pid = served.process.pid
    inodes = {link.readlink().name for link in Path(f"/proc/{pid}/fd").iterdir() if link.exists()}
    tables = [table for name in ("tcp", "tcp6") if (table := Path(f"/proc/net/{name}")).exists()]
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    return {
        (int(row[1][-4:], 16), row[1].startswith("0100007F:"))
        for row in rows
        if row[3] == "0A" and f"socket:[{row[9]}]" in inodes
    }


def children(served):
    pid = served.process.pid
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


def test_node_is_one_small_process_on_which_the_other_commands_work(served):
    assert paste(served.start()) == "Hello"
    wait_until(lambda: not children(served))
    status = Path(f"/proc/{served.process.pid}/status").read_text()
    assert int(re.search(r"VmRSS:\s*(\d+)", status)[1]) * 1024 < 100e6
    files = (path for path in (served.root / "var").rglob("*") if path.is_file())
    assert sum(path.stat().st_blocks * 512 for path in files) < 30e6
    assert listening(served) == {(served.port + step, True) for step in range(3)}

    assert "nothing needs to be done" in served.stele("doctor")
    assert served.url in served.stele("status")
    served.stele("put", "--key", "kept", content=b"kept")
    served.stele("put", "--subject", "ann", content=b"gone")
    ticket = served.stele("secret", "create", "hush", "--purpose", "p", "--ttl", "600").strip()
    assert json.loads(served.stele("erase", "--subject", "ann", "-o", "json"))["complete"]
    assert "erasure.ordered" in served.stele("logs")
    assert "erasure.ordered" in served.errors
    served.stele("backup", "./backup")

    # Neither command may hand the node to a supervisor, which would undo Ctrl-C.
    assert "a1 ready" in served.stele("restart", "--all")
    assert "already running" in served.stele("up")
    assert served.process.poll() is None
    assert not list((served.root / "var/run").glob("*.pid"))
    assert served.stele("secret", "take", ticket, "--purpose", "p").strip() == "hush"
    assert f"already running, as process {served.process.pid}" in served.rejection()
    assert f"cannot listen on port {served.port}" in served.rejection(
        "other", "--port", str(served.port)
    )
    assert not (served.root / "other").exists()
    assert "stopped a1" in served.stele("down")
    assert served.process.wait(WITHIN_S) == 0

    (served.root / "var").rename(served.root / "old")
    served.start("--like", "old")
    served.stele("restore", "backup")
    assert served.stele("get", "--key", "kept").strip() == "kept"
    served.stele("clean")
    assert served.process.wait(WITHIN_S) == 0


def test_kill_loses_nothing_and_signals_stop_cleanly(served):
    served.start()
    with stele.Client([served.url]) as store:
        ids = [store.create(f"document {number}").id for number in range(20)]
        used, waiting = (store.secrets.create("s", purpose="p", ttl_seconds=600) for _ in "12")
        store.secrets.take(used.ticket, purpose="p")
    assert served.stop(signal.SIGKILL) == -signal.SIGKILL
    assert json.loads(served.start("-o", "json"))["url"] == served.url
    with stele.Client([served.url]) as store:
        assert [store.get(one).content for one in ids] == [f"document {n}" for n in range(20)]
        assert store.secrets.status(used.handle) == "taken"
        assert store.secrets.take(waiting.ticket, purpose="p").content == "s"
    assert served.stop(signal.SIGTERM) == 0
    assert "node.stopped" in served.errors

    # Ctrl-C while the node still imports its modules.
    served.spawn()
    wait_until(lambda: b"kvnode" in Path(f"/proc/{served.process.pid}/cmdline").read_bytes())
    assert served.stop(signal.SIGINT) == 0
    assert "Traceback" not in served.errors


def test_options_of_a_later_start_are_applied_or_kept(served):
    ports, redis = [served.port + step for step in range(3)], served.redis_port
    assert f"redis://127.0.0.1:{redis}" in served.start("--redis-port", str(redis))
    served.stele("put", "--key", "early", content=b"early")
    served.stele("config", "set", "redis.enabled", "false")
    assert served.stop() == 0

    banner = served.start("--secure", "--redis-port", str(redis + 1))
    assert "TOKEN=$(" in banner
    assert paste(banner) == "Hello"
    assert listening(served) == {(port, True) for port in (*ports, redis + 1)}
    assert served.stele("get", "--key", "early").strip() == "early"
    assert "local" in served.stele("token", "list")
    assert served.stop() == 0
    assert "eyJ" not in banner + served.errors

    with socket.create_server(("127.0.0.1", redis + 1)):
        assert "choose another --redis-port" in served.rejection("--redis-port", str(redis + 1))
        banner = served.start()
    assert "the Redis port is not open" in served.errors
    assert "https://" in banner
    assert "TOKEN=ey" not in banner
    assert paste(banner) == "Hello"
    assert served.stop() == 0

    assert "Omit --insecure" in served.rejection("--public", "--insecure")
    assert f"--port set to {served.port}, not 1" in served.rejection("--port", "1")
    assert "Redis" not in served.start("--redis-port", "0")
    assert listening(served) == {(port, True) for port in ports}


def test_node_is_public_only_for_the_run_that_asks_for_it(served):
    assert "Anyone who can reach it" in served.start("--public", "--insecure")
    assert listening(served) == {(served.port + step, False) for step in range(3)}
    assert "without authentication" in served.stele("doctor", exit_code=1)
    assert served.stop() == 0
    served.start()
    assert listening(served) == {(served.port + step, True) for step in range(3)}
    served.stele("doctor")


@pytest.mark.parametrize("name", ["stele.example.com", "127.0.0.1"])
def test_commands_reach_a_node_with_the_operators_own_certificate(served, name):
    key = ec.generate_private_key(ec.SECP256R1())
    subject, issuer = (x509.Name.from_rfc4514_string(f"CN={text}") for text in (name, "some CA"))
    host = x509.IPAddress(ip_address(name)) if name[0].isdigit() else x509.DNSName(name)
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder(issuer, subject, key.public_key(), 1, now, now + timedelta(90))
        .add_extension(x509.SubjectAlternativeName([host]), critical=False)
        .sign(ec.generate_private_key(ec.SECP256R1()), SHA256())
    )
    file = served.root / "own.pem"
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    file.write_bytes(certificate.public_bytes(Encoding.PEM) + private)
    file.chmod(0o600)
    config = served.root / "config.toml"
    config.write_text(f'{config.read_text()}[tls]\ncertificate = "{file}"\nkey = "{file}"\n')
    served.start("--secure", "--port", str(served.port), "--config", config.name)
    served.stele("put", "--key", "kept", content=b"kept")
    assert served.stele("get", "--key", "kept").strip() == "kept"


@pytest.mark.parametrize(("node_days", "operator_days"), [(80, 800), (800, 80), (-1, -1)])
def test_node_renews_the_certificates_that_near_their_expiry(served, node_days, operator_days):
    served.start("--secure")
    served.stop()
    var = ClusterDirectory(served.root / "var")
    files = {var.node_file("a1"): node_days, var.credentials.cluster_file: operator_days}
    for file, days_left in files.items():
        backdate(var, file, file, days_left)
    served.spawn()

    def has_renewed():
        own = (read_trust_bundle(file).credentials[0].certificate for file in files)
        return min(map(expires_at_s, own)) > time.time() + 810 * 86_400

    wait_until(lambda: has_renewed() and "certificate.renewed" in served.errors, WITHIN_S)
    served.stele("put", content=b"text")


def test_node_survives_the_slips_of_a_first_container(served, monkeypatch):
    config = served.root / "config.toml"
    correct = config.read_text()
    config.write_text(f'{correct}[tls]\ncertificate = "misspelt.crt"\nkey = "misspelt.key"\n')
    options = "--secure", "--port", str(served.port), "--config", config.name
    assert "misspelt" in served.rejection(*options)
    config.write_text(correct)
    served.start(*options)
    served.stele("put", "--key", "kept", content=b"kept")
    assert served.stop() == 0
    config.write_text(f"{correct}[storage]\nballast_bytes = 0\n")
    assert "different settings" in served.rejection(*options)

    monkeypatch.setenv("STELE_CLUSTER", str(served.root / "var"))
    assert "no node responds" in healthcheck.main()
    # This is what fsGroup does.
    subprocess.run(["chmod", "-R", "g+rwX", served.root / "var"], check=True)
    served.start()
    assert "private again" in served.errors
    assert served.stele("get", "--key", "kept").strip() == "kept"
    monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{served.redis_port}")
    monkeypatch.setenv("no_proxy", "")
    assert healthcheck.main() == ""
    assert served.stop() == 0
    (served.root / "var/cluster.secret").chmod(0o664)
    assert "other users can read" in served.rejection()


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("new --public", "Add --secure to require TLS and tokens, or --insecure"),
        ("new --insecure", "--insecure only permits --public"),
        ("new --secure --public --insecure", "Omit --insecure"),
        ("new --cluster other", "new and --cluster other conflict"),
        ("new --config missing.toml", "missing.toml"),
        ("new --port {port} --redis-port {port}", "one of the node's own ports"),
        ("large", "large is a cluster of 6 nodes, but this command runs a single node"),
        (". --port {port}", "is not empty and holds no cluster"),
    ],
)
def test_rejected_start_creates_nothing(served, words, error):
    settings = plan_cluster(cluster_id="0" * 32, nodes=3, regions=2, port_base=8000, config=None)
    (served.root / "large").mkdir()
    (served.root / "large/cluster.toml").write_text(render_cluster_file(settings))
    before = set(served.root.rglob("*"))
    assert error in served.rejection(*words.format(port=served.port).split())
    assert set(served.root.rglob("*")) == before
