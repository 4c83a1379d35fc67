"""A scenario that provokes outages and refusals, and follows their advice.

After each of them the doctor must pass, the backup must follow, and all documents must be intact.
"""

import secrets
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from cluster.directory import ClusterDirectory
from deploy.helm.stele_chart.packing import pack, unpack
from deploy.helm.stele_chart.state import Cluster
from kvnode.security.identity import CERTIFICATE_VALIDITY_DAYS
from scripts.kubernetes import clients, doctor, followed
from scripts.kubernetes.incidents import POD, signal_node
from scripts.kubernetes.recovery import s3_values
from scripts.kubernetes.release import NAME, TOKENS, Release, Setup, namespace, until
from scripts.kubernetes.shell import Shell, advice_in, operator_shell
from scripts.stage.certificates import backdate
from scripts.stage.expect import expect
from scripts.stage.report import say
from scripts.stage.workload.history import documents_of

_OTHERS: Final = sorted({*followed.PODS} - {POD})
_CORRUPT: Final = "for file in */MANIFEST-*; do shred --exact --iterations=0 --zero $file; done"
_SECRET: Final = f"{NAME}-cluster"


def _accept_loss(release: Release, shell: Shell) -> None:
    """Put snapshots back, and keep them instead of restoring the backup."""
    erased = clients.create_about(release, "user:42")
    followed.take_snapshots(release, shell)
    followed.erase_and_back_up(release, "user:42")
    followed.put_snapshots_back(release)
    followed.start_behind(release)
    printed = doctor.follow(release, shell, "backup-closed", containing="--accept-loss")
    advice_in(printed)
    expect("the value backup.takeOver" in printed, "the command names the value to set")
    until("the cluster serves its old state", lambda: clients.send(release, erased)[0] == 200)
    clients.send(release, "/subjects/erase", {"subject": "user:42"})
    followed.move_backup(release, shell, f"{release.values['backup']['url']}-new")
    expect(clients.send(release, erased)[0] == 410, "the person is erased again")


def _corrupt_all_copies(release: Release, shell: Shell) -> None:
    followed.on_stopped_volumes(release, _CORRUPT)
    release.submit({})
    doctor.follow(release, shell, "copies-doubted", containing="restore")


def _hang_the_only_intact_copy(release: Release, shell: Shell) -> None:
    signal_node(release, "STOP")
    for pod in _OTHERS:
        release.kubectl("exec", pod, "--", "sh", "-c", f"cd /var/lib/stele && {_CORRUPT}")
        signal_node(release, "KILL", pod)
    doctor.follow(release, shell, "copies-silent")


def _hang_a_majority(release: Release, shell: Shell) -> None:
    for pod in _OTHERS:
        signal_node(release, "STOP", pod)
    advice_in(doctor.wait_for(release, "not-ready")["do"])
    for _ in _OTHERS:
        doctor.follow(release, shell, "swallowed", containing="delete pod")


def _miss_the_start_of_a_rotation(release: Release, shell: Shell) -> None:
    signal_node(release, "STOP")
    before = _cluster(release).stage
    number = before.generation + 1
    release.submit({"rotation": {"start": number, "finish": number - 1, "force": number}})
    until("it has started", lambda: _cluster(release).state.confirmed_stage > before.number)
    signal_node(release, "CONT")
    doctor.follow(release, shell, "rotation-lagging")
    _finish_rotation(release, number)


def _cluster(release: Release) -> Cluster:
    return Cluster.from_secret(release.secret(_SECRET))


def _finish_rotation(release: Release, number: int) -> None:
    """Switch the applications to their new tokens, for which the last step waits."""
    release.wait()
    release.kubectl("delete", "pod", clients.POD)
    clients.start_pod(release)
    for application in TOKENS:
        token = release.secret(f"{NAME}-token-{application}")["token"]
        status, _ = clients.send(release, "/documents?key=absent", token=token)
        expect(status == 404, f"the new token of {application} works")
    release.deploy(rotation={"start": number, "finish": number})


def _aged(cluster: Cluster, directory: Path) -> Cluster:
    """Return a cluster whose certificates expired yesterday."""
    directory.mkdir(0o700)
    for name, text in cluster.files.items():
        (directory / name).touch(0o600)
        (directory / name).write_text(text)
    var, files = ClusterDirectory(directory), dict(cluster.files)
    for file in sorted(directory.glob("*.stele")):
        backdate(var, file, file, days_left=-1)
        files[file.name] = file.read_text()
    issued_s = time.time() - (CERTIFICATE_VALIDITY_DAYS + 1) * 86_400
    return replace(cluster, files=files, state=replace(cluster.state, renewed_s=issued_s))


def _expire_certificates(release: Release, shell: Shell) -> None:
    """Apply a release again that was uninstalled for longer than its certificates last."""
    release.uninstall()
    aged = _aged(_cluster(release), shell.directory / "aged")
    release.replace_secret(_SECRET, aged.to_secret())
    mounted = unpack(release.secret(f"{NAME}-nodes"))
    files = {name: aged.files.get(name, text) for name, text in mounted.items()}
    release.replace_secret(f"{NAME}-nodes", pack(files))
    release.submit({})
    doctor.follow(release, shell, "barred", "certificate")
    release.wait_for_log("renew the certificates")
    release.wait()


def _lose_node_keys(release: Release, shell: Shell) -> None:
    """Restart a node with a list that lacks its key, and put the key back."""
    keys = {"node-keys": f"{secrets.token_hex(32)}\n"}
    release.create("Secret", "node-keys", stringData=keys)
    release.deploy(nodeKeys={"secret": "node-keys"})
    doctor.wait_until_passes(release, shell)
    release.replace_secret("node-keys", {"node-keys": f"{secrets.token_hex(32)}\n"})
    release.kubectl("delete", "pod", POD)

    def has_exited() -> bool:
        containers = release.pods().get(POD, {}).get("status", {}).get("containerStatuses", ())
        return any(container["lastState"] for container in containers)

    until("the node exits", has_exited)
    advice_in(doctor.follow(release, shell, "down", containing=" logs "))
    release.replace_secret("node-keys", keys)
    doctor.follow(release, shell, "down", containing="delete pod")


def _restore_with_an_old_secret(release: Release, shell: Shell) -> None:
    """Restore into a new release from a wrong location, with a wrong key, and a rotation behind."""
    kept, saved = clients.create_about(release, "user:7"), release.secret(_SECRET)
    number = _cluster(release).stage.generation + 1
    release.submit({"rotation": {"start": number, "finish": number - 1}})
    _finish_rotation(release, number)
    doctor.wait_until_passes(release, shell)
    other_key = release.kubectl(
        "exec", POD, "--", "sh", "-c", "stele backup new-key /tmp/key >&2 && cat /tmp/key"
    )
    url = release.values["backup"]["url"]
    with namespace("heir", release.setup) as heir:
        heir.create("Secret", "original", stringData=saved | {"backup.key": other_key})
        source = {"from": f"{url}-typo", "identitySecret": "original"}
        heir.submit({"s3": s3_values(heir), "restore": source})
        advice_in(heir.wait_for_log("it is not a backup"))
        heir.submit({"restore": source | {"from": url}})
        advice_in(heir.wait_for_log("is encrypted to"), cites="The backup key")
        heir.replace_secret("original", saved)
        refusal = heir.wait_for_log("1 rotation behind")
        advice_in(refusal)
        expect("set rotation.start" in refusal, "the refusal names the values to set")
        heir.submit({"rotation": release.values["rotation"]})
        heir.wait()
        before_restore = heir.controller_log().partition("documents restored")[0]
        expect("issue a token" not in before_restore, "no token is issued before the restore")
        clients.start_pod(heir)
        expect(clients.send(heir, kept)[0] == 200, "the document is restored")
        until("the new release's doctor passes", lambda: heir.stele("doctor"))


DISASTERS: Final[dict[str, Callable[[Release, Shell], None]]] = {
    "accept-loss": _accept_loss,
    "old-secret": _restore_with_an_old_secret,
    "corrupt-copies": _corrupt_all_copies,
    "hung-copy": _hang_the_only_intact_copy,
    "hung-majority": _hang_a_majority,
    "expired-certificates": _expire_certificates,
    "lagging-node": _miss_the_start_of_a_rotation,
    "lost-node-keys": _lose_node_keys,
}


def disasters(setup: Setup) -> bool:
    """Fill a release that has a follower, and take it through one disaster after another."""
    with namespace("disasters", setup) as release, operator_shell(release) as shell:
        release.gitops = True
        release.deploy(
            s3=s3_values(release),
            backup={"url": f"{setup.s3.rstrip('/')}/{release.namespace}", "follow": True},
            # The kubelet would restart a node that hangs before the doctor has seen it.
            livenessProbe={"failureThreshold": 1000},
        )
        clients.start_pod(release)
        written = clients.write_ledger(release)
        doctor.wait_until_passes(release, shell)
        for name in setup.only or DISASTERS:
            say(f"disaster {name}")
            DISASTERS[name](release, shell)
            doctor.wait_until_passes(release, shell)
            wrong = clients.wrong_documents(release, written)
            say(f"{name}: {wrong} of {len(documents_of(written)):,} documents are wrong")
            expect(not wrong, "no document is lost, and none is back")
        return True
