"""A scenario in which a cluster falls behind the backup that follows it, or that backup is damaged.

The release is applied from rendered manifests, and repaired only by what it prints or the manual.
"""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Final

from scripts.kubernetes import clients, doctor, runbook
from scripts.kubernetes.recovery import s3_values
from scripts.kubernetes.release import NAME, TIMEOUT_S, Release, Setup, namespace, until
from scripts.kubernetes.shell import Shell, advice_in, operator_shell
from scripts.stage.expect import expect
from scripts.stage.report import say
from scripts.stage.workload.history import documents_of

TOOLS: Final = f"deployment/{NAME}-tools"
FOLLOWER: Final = f"deployment/{NAME}-follower"
PODS: Final = tuple(f"{NAME}-{n}" for n in range(3))
#: Reads documents from each host until /tmp/stop exists, and prints the count of each outcome.
_READ: Final = """
import collections, http.client, json, os, ssl, sys, time
hosts, paths = json.load(sys.stdin)
context, seen = ssl.create_default_context(cafile="/stele/shop/ca.crt"), collections.Counter()
headers = {"Authorization": "Bearer " + open("/stele/shop/token").read()}
while not os.path.exists("/tmp/stop"):
    for host in hosts:
        connection = http.client.HTTPSConnection(host, 8000, context=context, timeout=1)
        for name, path in paths.items():
            try:
                connection.request("GET", path, None, headers)
                response = connection.getresponse()
                response.read()
            except (OSError, http.client.HTTPException):
                seen["no response"] += 1
                break
            seen[f"{name} {response.status}"] += 1
        connection.close()
    time.sleep(0.2)
os.remove("/tmp/stop")
print(json.dumps(seen))
"""
#: Flips a bit in the backup's largest file of records.
_DAMAGE: Final = """
import boto3, os
bucket, _, prefix = os.environ["STELE_HELM_BACKUP"].removeprefix("s3://").partition("/")
s3 = boto3.client("s3")
files = s3.list_objects_v2(Bucket=bucket, Prefix=prefix + "/")["Contents"]
key = max((file["Size"], file["Key"]) for file in files if ".jsonl" in file["Key"])[1]
content = bytearray(s3.get_object(Bucket=bucket, Key=key)["Body"].read())
content[-20] ^= 1
s3.put_object(Bucket=bucket, Key=key, Body=bytes(content))
"""


def install_with_follower(release: Release, shell: Shell) -> None:
    """Install without a backup, then with a wrong S3 key, and correct only the key's Secret."""
    release.gitops = True
    release.deploy()
    release.stele("doctor")
    s3, before = s3_values(release), release.uids()
    key = release.secret("s3")
    release.replace_secret("s3", key | {"AWS_SECRET_ACCESS_KEY": "wrong"})
    url = f"{release.setup.s3.rstrip('/')}/{release.namespace}"
    release.deploy(s3=s3, backup={"url": url, "follow": True})
    until("the key is rejected", lambda: "AWS_SECRET" in release.kubectl("logs", FOLLOWER))
    doctor.wait_for(release, "no-backup")
    expect("nothing needs" not in doctor.run(release), "the doctor does not approve of that")
    expect(not release.get(FOLLOWER)["status"].get("readyReplicas"), "the follower is not ready")
    expect(release.uids() == before, "no node restarts for a new backup")
    stop(release, f"statefulset/{NAME}", "node")
    release.submit({})
    doctor.wait_for(release, "backup-wait")
    _expect_closed(release)
    say("after a full stop, the cluster waits while its backup is unreachable")
    release.replace_secret("s3", key)
    for workload in (FOLLOWER, f"statefulset/{NAME}"):
        release.kubectl("rollout", "status", workload, f"--timeout={TIMEOUT_S}s")
    say("the corrected S3 key has reached the follower, which opens the cluster")
    until("it reaches the tools", partial(_in_tools, release, "stele backup verify BACKUP"))
    doctor.wait_until_passes(release, shell)


def _in_tools(release: Release, script: str) -> str:
    return release.kubectl("exec", TOOLS, "--", "sh", "-c", script)


def failure_of(release: Release, command: str) -> str:
    """Run a command that must fail in the tools pod, and return its message."""
    return _in_tools(release, f"! {command} 2>&1")


def stop(release: Release, workload: str, component: str) -> None:
    release.kubectl("scale", workload, "--replicas=0")
    selector = (
        f"--selector=app.kubernetes.io/component={component},app.kubernetes.io/instance={NAME}"
    )
    until(f"{workload} has stopped", lambda: not release.get("pods", selector)["items"])


def damage_backup(release: Release) -> None:
    """Stop the follower, which would heal the backup at once, and damage a file."""
    stop(release, FOLLOWER, "follower")
    release.kubectl("exec", TOOLS, "--", "python", "-c", _DAMAGE)


def on_stopped_volumes(release: Release, script: str) -> None:
    """Stop all nodes, and run a script in each node's volume."""
    stop(release, f"statefulset/{NAME}", "node")
    for pod in PODS:
        volume = {"name": "data", "persistentVolumeClaim": {"claimName": f"data-{pod}"}}
        release.create_pod(f"volume-{pod}", ["sh", "-c", f"cd /stele/data && {script}"], [volume])
    helpers = [f"pod/volume-{pod}" for pod in PODS]
    release.kubectl("wait", "--for=jsonpath={.status.phase}=Succeeded", *helpers, "--timeout=300s")
    release.kubectl("delete", *helpers)


def erase_and_back_up(release: Release, subject: str) -> None:
    erasure = json.loads(clients.send(release, "/subjects/erase", {"subject": subject})[1])
    path = f"/subjects/erasures/{erasure['id']}"
    until("it is backed up", lambda: json.loads(clients.send(release, path)[1])["backed_up"])
    say(f"the erasure of {subject} is backed_up")


@contextmanager
def _application(release: Release, erased: str, kept: str) -> Iterator[None]:
    """Keep reading through the Service and from each pod, and check that no response was wrong."""
    hosts = [NAME, *(f"{pod}.{NAME}-nodes.{release.namespace}.svc" for pod in PODS)]
    request = json.dumps([hosts, {"erased": erased, "kept": kept}])
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(clients.python, release, _READ, stdin=request)
        try:
            yield
        finally:
            release.kubectl("exec", clients.POD, "--", "touch", "/tmp/stop")  # noqa: S108
        seen = json.loads(reading.result())
    say(f"the application saw {seen}")
    right = {"erased 410", "kept 200"}
    unavailable = {"no response", "erased 503", "kept 503"}
    expect(right <= seen.keys() <= right | unavailable, "every response was right")


def take_snapshots(release: Release, shell: Shell) -> None:
    """Copy the volumes, and start the cluster before its follower."""
    on_stopped_volumes(release, f"tar -cf snapshot.tar --exclude=ballast {NAME}-*")
    stop(release, FOLLOWER, "follower")
    release.kubectl("scale", f"statefulset/{NAME}", "--replicas=3")
    advice_in(doctor.wait_for(release, "backup-wait")["do"])
    _expect_closed(release)
    shell.run(["apply"], in_namespace=True)
    doctor.wait_until_passes(release, shell)


def _expect_closed(release: Release) -> None:
    slices = release.get("endpointslices", f"--selector=kubernetes.io/service-name={NAME}")
    endpoints = [found for part in slices["items"] for found in part["endpoints"] or ()]
    expect(not any(found["conditions"]["ready"] for found in endpoints), "the Service is closed")


def put_snapshots_back(release: Release) -> None:
    on_stopped_volumes(release, f"rm -r {NAME}-* && tar -xf snapshot.tar && rm snapshot.tar")


def _delete_release(release: Release) -> None:
    release.uninstall()
    release.kubectl("delete", "pvc", *(f"data-{pod}" for pod in PODS))


def start_behind(release: Release) -> None:
    release.submit({})
    doctor.wait_for(release, "backup-closed")
    until("no pod is ready", lambda: "doctor" in release.controller_log().splitlines()[-1])
    _expect_closed(release)


def _rehearse(release: Release, shell: Shell) -> None:
    """Restore into a second release by the manual, while the first one keeps its follower."""
    values = {key: release.values[key] for key in ("image", "s3")}
    values["restore"] = {"from": release.values["backup"]["url"], "identitySecret": "original"}
    (shell.directory / "drill-values.yaml").write_text(json.dumps(release.complete_values(values)))
    shell.follow(runbook.SAVING)
    shell.follow(runbook.NEW_RELEASE)
    exported = release.kubectl("exec", "drill-0", "--", "stele", "export", "-")
    has = [f"about {subject}" in exported for subject in ("user:42", "user:7")]
    expect(has == [False, True], "the rehearsal has the documents, except the erased ones")
    release.uninstall("drill")
    release.kubectl("delete", "pvc,secret", "--selector=app.kubernetes.io/instance=drill")
    doctor.wait_until_passes(release, shell)


def _salvage(release: Release, shell: Shell) -> None:
    """Lose all volumes while the backup is damaged, and recover what is left by the manual."""
    damage_backup(release)
    _delete_release(release)
    release.submit({})
    until("the nodes respond", lambda: "--salvage" in failure_of(release, "stele restore BACKUP"))
    (salvage,) = runbook.commands(runbook.SALVAGE)
    say(shell.run([f"{salvage} 2>&1; test $? = 1"], in_namespace=True).strip())
    move_backup(release, shell, f"{release.values['backup']['url']}-new")


def move_backup(release: Release, shell: Shell, url: str) -> None:
    """Give the follower a new location, as the manual describes."""
    for take_over in (True, False):
        release.values["backup"] = {"url": url, "follow": True, "takeOver": take_over}
        shell.run(["apply"], in_namespace=True)


def behind(setup: Setup) -> bool:
    """Put snapshots back, delete and apply the release, rehearse a restore, and salvage."""
    with namespace("behind", setup) as release, operator_shell(release) as shell:
        install_with_follower(release, shell)
        clients.start_pod(release)
        erased = clients.create_about(release, "user:42")
        take_snapshots(release, shell)
        written, kept = clients.write_ledger(release), clients.create_about(release, "user:7")
        erase_and_back_up(release, "user:42")

        def recover(lose: Callable[[Release], None], restore: Callable[[], object]) -> int:
            with _application(release, erased, kept):
                lose(release)
                start_behind(release)
                restore()
                doctor.wait_until_passes(release, shell)
            wrong = clients.wrong_documents(release, written)
            say(f"{wrong} of {len(documents_of(written)):,} documents are wrong")
            return wrong

        wrong = recover(put_snapshots_back, partial(doctor.follow, release, shell, "backup-closed"))
        wrong += recover(_delete_release, partial(shell.follow, runbook.BEHIND))
        _rehearse(release, shell)
        _salvage(release, shell)
        doctor.wait_until_passes(release, shell)
        expect(clients.send(release, erased)[0] != 200, "a salvage brings no erased person back")
        return not wrong
