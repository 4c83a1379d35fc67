"""Scenarios that change a running release. Each returns True if it passed."""

from functools import partial
from typing import Final

from scripts.kubernetes import clients
from scripts.kubernetes.lifecycle import succeeded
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
    release.deploy(config=_limit(6000))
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
