"""Scenarios for a single release. Each returns True if no request failed and no data was lost."""

import json
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts.kubernetes import clients
from scripts.kubernetes.release import (
    NAME,
    TIMEOUT_S,
    TOKENS,
    TREE,
    Release,
    Setup,
    namespace,
    until,
)
from scripts.stage.cluster import ClusterError
from scripts.stage.expect import expect
from scripts.stage.play import LoadMonitor
from scripts.stage.releases import LAST_RELEASE
from scripts.stage.report import say
from scripts.stage.workload.history import documents_of

_VALID_CONFIG: Final = "[http]\nidle_timeout_s = 80"
_INVALID_CONFIG: Final = "[http]\nidle_timeout = 80"
_WAIT: Final = ("--wait", f"--timeout={TIMEOUT_S}s")
#: Reads a missing document with a token and prints the HTTP status: 404 if the token is valid.
_PROBE: Final = """
import http.client, ssl, sys
context = ssl.create_default_context(cafile="/stele/shop/ca.crt")
connection = http.client.HTTPSConnection(sys.argv[1], 8000, context=context, timeout=10)
connection.request("GET", "/documents?key=absent", headers={"Authorization": f"Bearer {input()}"})
print(connection.getresponse().status)
"""


def succeeded(monitor: LoadMonitor) -> bool:
    return monitor.end() and not monitor.failures


def expect_failure(action: Callable[[], object], text: str) -> None:
    try:
        action()
    except ClusterError as error:
        expect(text in str(error), f"the error mentions {text!r}: {error}")
    else:
        raise ClusterError(f"expected a failure that mentions {text!r}")


def _status_with(release: Release, token: str) -> int:
    host = f"{NAME}.{release.namespace}.svc.cluster.local"
    return int(clients.python(release, _PROBE, host, stdin=token))


def _roll_back_while_shrinking(release: Release) -> None:
    release.submit({"nodes": 4})
    until("a node is leaving", lambda: any(m["leaving"] for m in release.members()["members"]))
    if release.gitops:
        release.deploy(nodes=5)
    else:
        release.run("helm", "rollback", NAME, *_WAIT)
        release.values["nodes"] = 5
        release.check()


def _bad_setting(release: Release) -> None:
    if release.gitops:
        release.submit({"config": _INVALID_CONFIG})
        release.wait_for_log("rejected the new settings")
        release.kubectl("rollout", "status", f"statefulset/{NAME}", f"--timeout={TIMEOUT_S}s")
        status = release.get("deployment", f"{NAME}-controller")["status"]
        expect(not status.get("readyReplicas"), "the controller is unready")
    else:
        before = release.uids()
        expect_failure(partial(release.deploy, config=_INVALID_CONFIG), "pre-upgrade hooks failed")
        expect(release.uids() == before, "no pod restarts for a rejected setting")
    release.restart(f"{NAME}-0")
    settings = release.kubectl("exec", f"{NAME}-0", "--", "grep", "idle_", "/etc/stele/node.stele")
    expect(settings.strip() == "idle_timeout_s = 80", "the node has the last good settings")
    release.deploy(config=_VALID_CONFIG)


def _replace_statefulset(release: Release) -> None:
    before = release.uids()
    release.kubectl("delete", "statefulset", NAME, "--cascade=orphan")
    release.deploy(storage={"size": "2Gi"})
    release.kubectl("rollout", "status", f"statefulset/{NAME}", f"--timeout={TIMEOUT_S}s")
    expect(release.uids() == before, "no pod restarts when the StatefulSet is replaced")


def _shrink(release: Release) -> None:
    release.deploy(nodes=3)
    release.wait_until_healthy()


def lifecycle(setup: Setup, *, gitops: bool) -> bool:
    """Install, grow, roll back while shrinking, apply a typo, replace the StatefulSet, shrink."""
    with namespace("apply" if gitops else "helm", setup) as release:
        release.gitops = gitops
        release.deploy(config=_VALID_CONFIG, storage={"size": "1Gi"}, backup={"size": "1Gi"})
        say("installed")
        with clients.inside(release) as load:
            monitor = LoadMonitor({"inside": load})
            monitor.run_step("3 to 5 nodes", partial(release.deploy, nodes=5))
            monitor.run_step(
                "rollback while shrinking", partial(_roll_back_while_shrinking, release)
            )
            monitor.run_step("bad setting, pod restart", partial(_bad_setting, release))
            monitor.run_step("StatefulSet replaced", partial(_replace_statefulset, release))
            monitor.run_step("5 to 3 nodes", partial(_shrink, release))
            return succeeded(monitor)


def restricted(setup: Setup) -> bool:
    """Install as a namespace admin, under a ResourceQuota, and use every kind of pod."""
    with namespace("restricted", setup) as release:
        quota = "requests.cpu=2,requests.memory=4Gi,limits.cpu=10,limits.memory=8Gi"
        release.kubectl("create", "quota", "team", f"--hard={quota}")
        release.kubectl("create", "rolebinding", "team", "--clusterrole=admin", "--user=team")
        release.user = "team"
        expect_failure(partial(release.kubectl, "get", "nodes"), "Forbidden")
        # As in a subchart, whose parent may have a Secret with the release's name.
        release.create("Secret", NAME, stringData={"password": "unrelated"})
        release.deploy(
            rbac={"clusterRole": False},
            resources={"requests": {"cpu": "10m"}, "limits": {"cpu": "1", "memory": "1Gi"}},
            # As on OpenShift, which assigns each namespace its own user ids.
            podSecurityContext={"runAsUser": 1000650000, "fsGroup": 1000650000},
            backup={"size": "1Gi"},
            config=_VALID_CONFIG,
        )
        say("installed")
        with clients.inside(release) as load:
            monitor = LoadMonitor({"inside": load})
            monitor.run_step("helm test", partial(release.run, "helm", "test", NAME, "--logs"))
            monitor.run_step("backup", partial(release.run_job, "backup"))
            monitor.run_step("restore in place", partial(release.run_job, "restore"))
            monitor.run_step("3 to 4 nodes", partial(release.deploy, nodes=4))
            monitor.run_step("4 to 3 nodes", partial(_shrink, release))
            expect(release.secret(NAME) == {"password": "unrelated"}, "other Secrets are untouched")
            return succeeded(monitor)


def _evict(release: Release, pod: str) -> None:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    with TemporaryDirectory(prefix="stele-kubernetes-") as directory:
        (file := Path(directory, "eviction.json")).write_text(
            json.dumps(eviction), encoding="ascii"
        )
        path = f"/api/v1/namespaces/{release.namespace}/pods/{pod}/eviction"
        release.restart(pod, "create", f"--raw={path}", f"--filename={file}")


def lose_volume(release: Release, pod: str) -> None:
    release.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")
    release.restart(pod, "delete", "pod", pod, "--grace-period=0", "--force")


def _narrow_and_remove_token(release: Release) -> None:
    release.deploy(tokens=TOKENS | {"audit": {"allow": ["read", "delete"]}})
    wide = release.secret(f"{NAME}-token-audit")["token"]
    until("the new token works", lambda: _status_with(release, wide) == 404)
    release.deploy(tokens=TOKENS | {"audit": {"allow": ["read"]}})
    narrow = release.secret(f"{NAME}-token-audit")["token"]
    statuses = [_status_with(release, token) for token in (wide, narrow)]
    expect(statuses == [401, 404], f"only the narrower token works, not {statuses}")
    release.deploy(tokens=TOKENS)
    expect(_status_with(release, narrow) == 401, "a removed application's token is revoked")


def _lose_secret(release: Release) -> None:
    name = f"{NAME}-cluster"
    saved, published = release.secret(name), release.secret(f"{NAME}-nodes")
    release.kubectl("delete", "secret", name)
    release.wait_for_log(f"The Secret {name} is missing")
    expect(release.secret(f"{NAME}-nodes") == published, "the cluster keeps its identity")
    release.create("Secret", name, stringData=saved)
    release.wait()


def faults(setup: Setup) -> bool:
    """Change the image, lose a pod, a volume and the Secret, revoke tokens, and reinstall."""
    with namespace("faults", setup) as release:
        release.deploy(service={"type": "NodePort"}, names=[setup.address])
        say("installed")
        with clients.inside(release) as inside, clients.outside(release) as outside:
            written = clients.write_ledger(release)
            monitor = LoadMonitor({"inside": inside, "outside": outside})
            update = {"image": {"name": setup.later or setup.image}, "podLabels": {"round": "2"}}
            monitor.run_step("rolling update", partial(release.deploy, **update))
            monitor.run_step("pod evicted", partial(_evict, release, f"{NAME}-1"))
            monitor.run_step("volume lost", partial(lose_volume, release, f"{NAME}-2"))
            monitor.run_step("tokens revoked", partial(_narrow_and_remove_token, release))
            monitor.run_step("Secret deleted", partial(_lose_secret, release))
            good = succeeded(monitor)
        release.run("helm", "uninstall", NAME, *_WAIT)
        until("the pods are gone", lambda: not release.pods())
        release.deploy()
        wrong = clients.wrong_documents(release, written)
        say(f"reinstalled: {wrong} of {len(documents_of(written)):,} documents are wrong")
        return good and not wrong


def _install_previous(release: Release, directory: Path) -> None:
    # The chart has a symbolic link to the alert rules beside it.
    archive = ["git", "archive", LAST_RELEASE.commit, "deploy"]
    packed = subprocess.run(archive, cwd=TREE, capture_output=True, check=True).stdout
    subprocess.run(["tar", "-x", "-C", directory], input=packed, check=True)
    current, release.chart = release.chart, directory / "deploy" / "helm"
    tokens = TOKENS | {"retired": {"allow": ["read"]}}
    values = {"image": {"name": release.setup.previous}, "tokens": tokens, "config": _VALID_CONFIG}
    release.deploy(**values, nodes=4, backup={"size": "1Gi", "follow": True})
    release.chart = current


def _upgrade_chart(release: Release) -> None:
    if release.gitops:
        release.deploy()
    else:
        release.run("helm", "upgrade", NAME, str(release.chart), "--reuse-values", *_WAIT)
        release.check()


def _roll_back_chart(release: Release) -> None:
    release.run("helm", "rollback", NAME, "1", *_WAIT)
    release.kubectl("rollout", "status", f"statefulset/{NAME}", f"--timeout={TIMEOUT_S}s")
    release.check()


def _cluster_formats(release: Release) -> tuple[int, int]:
    status = json.loads(release.stele("upgrade", "status", "--output=json"))
    return status["format"], status["newest_format"]


def _finalize(release: Release) -> None:
    before, newest = _cluster_formats(release)
    previous = LAST_RELEASE.format
    expect(before == previous, f"the format stays {previous} until the values change it")
    release.deploy(upgrade={"finalizeFormat": newest})
    expect(_cluster_formats(release)[0] == newest, "the upgrade is finalized")
    release.restart(f"{NAME}-1")


def _retire_and_shrink(release: Release) -> None:
    token = release.secret(f"{NAME}-token-retired")["token"]
    release.deploy(tokens=TOKENS, nodes=3)
    expect(_status_with(release, token) == 401, "a token of the previous chart is revoked")
    release.wait_until_healthy()


def upgrade(setup: Setup, *, gitops: bool) -> bool:
    """Upgrade from the previous chart and image with the same values, and roll both back once."""
    with (
        namespace("upgrade", setup) as release,
        TemporaryDirectory(prefix="stele-kubernetes-") as directory,
    ):
        release.gitops = gitops
        _install_previous(release, Path(directory))
        say("installed the previous chart and image")
        new, old = ({"name": name} for name in (setup.image, setup.previous))
        with clients.inside(release) as load:
            monitor = LoadMonitor({"inside": load})
            monitor.run_step("new chart, old image", partial(_upgrade_chart, release))
            monitor.run_step("backup, old image", partial(release.run_job, "backup"))
            monitor.run_step("new image", partial(release.deploy, image=new))
            monitor.run_step("backup, new image", partial(release.run_job, "backup"))
            if gitops:
                monitor.run_step("old image", partial(release.deploy, image=old))
            else:
                monitor.run_step("old chart and image", partial(_roll_back_chart, release))
            monitor.run_step("new chart and image", partial(release.deploy, image=new))
            monitor.run_step("finalize", partial(_finalize, release))
            monitor.run_step("4 to 3 nodes", partial(_retire_and_shrink, release))
            return succeeded(monitor)
