"""Scenarios that change a running release. Each returns True if it passed."""

from functools import partial
from typing import Final

from scripts.kubernetes import clients
from scripts.kubernetes.lifecycle import expect_failure, lose_volume, succeeded
from scripts.kubernetes.release import NAME, Release, Setup, namespace, until
from scripts.stage.expect import expect
from scripts.stage.play import LoadMonitor
from scripts.stage.report import say

_CLUSTER_SECRET: Final = f"{NAME}-cluster"
#: Sends a document of the given size to each host, and prints the HTTP statuses.
_UPLOAD: Final = """
import http.client, json, ssl, sys
context = ssl.create_default_context(cafile="/stele/shop/ca.crt")
headers = {"Authorization": f"Bearer {input()}", "Content-Type": "application/json"}
body = json.dumps({"content": "x" * int(sys.argv[1])})
for host in sys.argv[2:]:
    connection = http.client.HTTPSConnection(host, 8000, context=context, timeout=10)
    connection.request("POST", "/documents", body, headers)
    print(connection.getresponse().status)
"""
#: Presents the certificate of the node file on standard input to each host's ports for peers and
#: operators. A server that accepts it keeps the connection open.
_CONNECT: Final = """
import socket, ssl, sys, tempfile, tomllib
(own,) = tomllib.loads(sys.stdin.read())["credentials"]
context = ssl.create_default_context(cafile="/stele/shop/ca.crt")
with tempfile.NamedTemporaryFile("w") as file:
    print(own["certificate"], own["key"], sep="", file=file, flush=True)
    context.load_cert_chain(file.name)
for address in ((host, port) for host in sys.argv[1:] for port in (9000, 10000)):
    link = socket.create_connection(address, 10)
    with context.wrap_socket(link, server_hostname=address[0]) as link:
        link.settimeout(1)
        try:
            print("accepted" if link.recv(1) else "rejected")
        except OSError as error:
            print("accepted" if isinstance(error, TimeoutError) else "rejected")
"""


def _hosts(release: Release) -> list[str]:
    return [f"{pod}.{NAME}-nodes.{release.namespace}.svc" for pod in release.pods()]


def _token(release: Release) -> str:
    return release.secret(f"{NAME}-token-shop")["token"]


def _upload(release: Release, token: str, size: int = 1) -> set[int]:
    """Send a document to every node, and return the HTTP statuses."""
    output = clients.python(release, _UPLOAD, str(size), *_hosts(release), stdin=token)
    return set(map(int, output.split()))


def _limit(size: int) -> str:
    return f"[documents]\ncontent_bytes_max = {size}"


def _expect_limit(release: Release, size: int) -> None:
    statuses = [_upload(release, _token(release), size + more) for more in (0, 1)]
    expect(statuses == [{201}, {413}], f"every node's limit is {size} bytes, but got {statuses}")


def _change_limit(release: Release) -> None:
    _expect_limit(release, 2048)
    release.stele("config", "set", "documents.content_bytes_max", "4000")
    _expect_limit(release, 4000)
    release.deploy(config=_limit(6000))
    for key, value in (("documents.content_bytes_max", "9000"), ("redis.enabled", "false")):
        expect_failure(partial(release.stele, "config", "set", key, value), "helm upgrade")
    _expect_limit(release, 6000)


def _scale_and_change_limit(release: Release, nodes: int, size: int) -> None:
    staying = {pod: uid for pod, uid in release.uids().items() if pod < f"{NAME}-{nodes}"}
    release.submit({"nodes": nodes, "config": _limit(size)})
    until("a node restarts", lambda: not staying.items() <= release.uids().items())
    layout = release.members()
    state = (layout["phase"], len(layout["members"]))
    expect(state == ("stable", nodes), f"rebalancing ends before the first restart: {state}")
    release.wait()
    release.check()
    _expect_limit(release, size)


def _restore_older_secret(release: Release, older: dict[str, str]) -> None:
    before = release.uids()
    release.replace_secret(_CLUSTER_SECRET, older)
    release.wait_for_log(f"issue the missing node file of {NAME}-3 {NAME}-4")
    until("the files are saved", lambda: release.secret(_CLUSTER_SECRET) != older)
    expect(release.uids() == before, "no pod restarts for a missing node file")
    release.restart(f"{NAME}-4")
    release.wait()
    release.wait_until_healthy()


def settings(setup: Setup) -> bool:
    """Change a setting, alone and while scaling, and restore an older copy of the Secret."""
    with namespace("settings", setup) as release:
        release.deploy()
        say("installed")
        older, scale = release.secret(_CLUSTER_SECRET), partial(_scale_and_change_limit, release)
        with clients.inside(release) as load:
            monitor = LoadMonitor({"inside": load})
            monitor.run_step("changed setting", partial(_change_limit, release))
            monitor.run_step("3 to 5 nodes, setting", partial(scale, 5, 7000))
            monitor.run_step("older Secret", partial(_restore_older_secret, release, older))
            monitor.run_step("5 to 3 nodes, setting", partial(scale, 3, 8000))
            return succeeded(monitor)


def _raise_copies(release: Release) -> None:
    before = release.uids()
    release.deploy(config="[replication]\ncopies = 3")
    expect(release.members()["copies"] == 3, "the replication factor is 3")
    expect(release.uids() == before, "no pod restarts for a higher replication factor")
    set_copies = partial(release.stele, "config", "set", "replication.copies", "4")
    expect_failure(set_copies, "helm upgrade")


def copies(setup: Setup) -> bool:
    """Raise the replication factor from one to three, lose a volume, and add a node."""
    with namespace("copies", setup) as release:
        release.deploy(config="[replication]\ncopies = 1")
        say("installed")
        with clients.inside(release) as load:
            written = clients.write_ledger(release)
            monitor = LoadMonitor({"inside": load})
            monitor.run_step("1 to 3 copies", partial(_raise_copies, release))
            monitor.run_step("volume lost", partial(lose_volume, release, f"{NAME}-2"))
            monitor.run_step("3 to 4 nodes", partial(release.deploy, nodes=4))
            return succeeded(monitor) and not clients.wrong_documents(release, written)


def _credentials(release: Release) -> tuple[str, str]:
    """Return a node's current file, and an application's current token."""
    file = release.kubectl("exec", f"{NAME}-2", "--", "cat", "/etc/stele/node.stele")
    return file, _token(release)


def _expect_access(release: Release, credentials: tuple[str, str], *, granted: bool) -> None:
    file, token = credentials
    connections = set(clients.python(release, _CONNECT, *_hosts(release), stdin=file).split())
    found = (connections, _upload(release, token))
    wanted = ({"accepted"}, {201}) if granted else ({"rejected"}, {401})
    expect(found == wanted, f"a node file and a token get {wanted} from all nodes, not {found}")


def _start_rotation(release: Release, old: tuple[str, str]) -> None:
    release.deploy(rotation={"start": 1})
    expect(_token(release) != old[1], "the application has a new token")
    _expect_access(release, old, granted=True)
    _expect_access(release, _credentials(release), granted=True)


def _finish_rotation(release: Release, old: tuple[str, str]) -> None:
    before = release.uids()
    release.deploy(rotation={"start": 1, "finish": 1})
    expect(release.uids() == before, "no pod restarts for a rotation")
    _expect_access(release, old, granted=False)
    _expect_access(release, _credentials(release), granted=True)
    authorities = release.secret(f"{NAME}-token-shop")["ca.crt"]
    expect(authorities.count("BEGIN") == 1, "applications no longer get the old CA")
    say("every node rejects the old node file and the old token")


def _restore_retired_secret(release: Release, retired: dict[str, str]) -> None:
    current = release.secret(_CLUSTER_SECRET)
    release.replace_secret(_CLUSTER_SECRET, retired)
    release.wait_for_log("predates the last step of rotation 1")
    release.restart(f"{NAME}-2")
    release.replace_secret(_CLUSTER_SECRET, current)
    release.wait()


def _roll_back_values(release: Release, old: tuple[str, str]) -> None:
    release.deploy(rotation={})
    _expect_access(release, old, granted=False)
    release.wait_until_healthy()


def rotation(setup: Setup) -> bool:
    """Rotate the credentials, and check that the old ones stay invalid."""
    with namespace("rotation", setup) as release:
        release.deploy(backup={"size": "1Gi"})
        say("installed")
        old, retired = _credentials(release), release.secret(_CLUSTER_SECRET)
        with clients.inside(release) as load:
            written = clients.write_ledger(release)
            monitor = LoadMonitor({"inside": load})
            monitor.run_step("rotation starts", partial(_start_rotation, release, old))
            monitor.run_step("pod restart", partial(release.restart, f"{NAME}-1"))
            monitor.run_step("rotation finishes", partial(_finish_rotation, release, old))
            monitor.run_step("retired Secret", partial(_restore_retired_secret, release, retired))
            monitor.run_step("values rolled back", partial(_roll_back_values, release, old))
            monitor.run_step("backup", partial(release.run_job, "backup"))
            return succeeded(monitor) and not clients.wrong_documents(release, written)
