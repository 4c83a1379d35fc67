"""A scenario that provokes critical findings and refused restores, and follows their advice."""

import json
from collections.abc import Callable
from functools import partial
from typing import Final

from scripts.kubernetes import clients, doctor, runbook
from scripts.kubernetes.followed import (
    FOLLOWER,
    damage_backup,
    failure_of,
    install_with_follower,
    move_backup,
    stop,
)
from scripts.kubernetes.lifecycle import succeeded
from scripts.kubernetes.release import NAME, Release, Setup, namespace, until
from scripts.kubernetes.shell import Shell, advice_in, operator_shell
from scripts.stage.expect import expect
from scripts.stage.play import LoadMonitor
from scripts.stage.report import say
from scripts.stage.workload.history import documents_of

POD: Final = f"{NAME}-1"
_DATA: Final = f"/var/lib/stele/{POD}"
#: The container's first process is `timeout`, whose only child is the node.
_NODE_PID: Final = "$(cat /proc/1/task/1/children)"


def signal_node(release: Release, signal: str, pod: str = POD) -> None:
    release.kubectl("exec", pod, "--", "sh", "-c", f"kill -{signal} {_NODE_PID}")


def _hang(release: Release, shell: Shell) -> None:
    signal_node(release, "STOP")
    doctor.follow(release, shell, "swallowed", "silent", containing="delete pod")


def _crash(release: Release, shell: Shell) -> None:
    """Kill the node until the kubelet waits before it starts the container again."""

    def restarts() -> int:
        return int(release.pods()[POD]["status"]["containerStatuses"][0]["restartCount"])

    def crashes_again() -> bool:
        signal_node(release, "KILL")
        return restarts() >= 2

    until("the node keeps crashing", crashes_again)
    doctor.follow(release, shell, "down")


def _remove_database(release: Release, shell: Shell) -> None:
    """The node restarts and is rebuilt by itself, so only its former disk needs an operator."""
    release.kubectl("exec", POD, "--", "rm", "-r", _DATA)
    doctor.follow(release, shell, "unwiped")


def _lose_volume(release: Release, shell: Shell) -> None:
    """Make the pod wait for a volume that does not exist, and replace that by the manual."""
    claim = f"data-{POD}"
    spec = release.get("pvc", claim)["spec"] | {"volumeName": "lost"}
    release.kubectl("scale", f"deployment/{NAME}-controller", "--replicas=0")
    release.kubectl("delete", "statefulset", NAME, "--cascade=orphan")
    release.kubectl("delete", f"pvc/{claim}", f"pod/{POD}")
    release.create("PersistentVolumeClaim", claim, spec=spec)
    release.submit({})
    until("the pod is pending", lambda: POD in release.pods())
    say(doctor.follow(release, shell, "unknown-host", containing="describe pod")[-300:])
    (row,) = (row for row in runbook.section(runbook.FAILURES).splitlines() if "| a volume" in row)
    shell.run([runbook.for_release(*runbook.suggested_commands(row))], in_namespace=True)


def _lose_two_volumes_while_a_node_hangs(release: Release, shell: Shell) -> None:
    signal_node(release, "STOP")
    others = sorted(release.pods().keys() - {POD})
    release.kubectl("delete", *(f"{kind}{pod}" for pod in others for kind in ("pvc/data-", "pod/")))
    doctor.wait_for(release, "backup-wait")
    doctor.follow(release, shell, "swallowed", "silent", containing="delete pod")


def _miss_rotation(release: Release, shell: Shell) -> None:
    signal_node(release, "STOP")
    old = release.secret(f"{NAME}-cluster")["ca.crt"]
    release.submit({"rotation": {"start": 1, "finish": 1, "force": 1}})
    until("the old CA is retired", lambda: old not in release.secret(f"{NAME}-cluster")["ca.crt"])
    signal_node(release, "CONT")
    doctor.follow(release, shell, "rotation-missed")


def _move_backup(release: Release, shell: Shell) -> None:
    url = f"{release.values['backup']['url']}-moved"
    release.submit({"backup": {"url": url, "follow": True}})
    until("the follower refuses", lambda: "backup.takeOver" in release.kubectl("logs", FOLLOWER))
    move_backup(release, shell, url)


def _expire_token(release: Release, shell: Shell) -> None:
    token = release.stele("token", "new", "brief", "--days=0.0001").strip()
    read = partial(clients.send, release, "/documents?key=absent")
    until("the token has expired", lambda: read(token=token)[0] == 401)
    new = doctor.follow(release, shell, "token-expired", containing="token new").strip()
    expect(read(token=new)[0] == 404, "the new token works")


def _heal(release: Release, shell: Shell) -> None:
    damage_backup(release)
    advice_in(failure_of(release, "stele backup verify BACKUP"))
    advice_in(failure_of(release, "stele restore BACKUP"))
    doctor.follow(release, shell, "backup-damaged")
    shell.run(["apply"], in_namespace=True)
    release.run_job("verify")


def _lose_backup_key(release: Release, shell: Shell) -> None:
    """Remove the key from the Secret, which stops restores and the follower, and put it back."""
    shell.follow(runbook.SAVING)
    patch = json.dumps({"data": {"backup.key": None}})
    release.kubectl("patch", "secret", f"{NAME}-cluster", f"--patch={patch}")
    stop(release, FOLLOWER, "follower")
    release.submit({})
    until("the follower exits", lambda: "The backup key" in release.kubectl("logs", FOLLOWER))
    advice_in(release.kubectl("logs", FOLLOWER), cites="The backup key")
    until("a restore is refused", partial(failure_of, release, "stele restore BACKUP"))
    advice_in(failure_of(release, "stele restore BACKUP"), cites="The backup key")
    shell.follow(runbook.LOST_RELEASE, 3)
    release.kubectl("rollout", "status", FOLLOWER, "--timeout=600s")


def _lose_creates(release: Release, shell: Shell) -> None:
    """Lose all volumes before anything was deleted, which leaves the cluster open."""
    kept = clients.create_about(release, "user:7")
    doctor.wait_until_passes(release, shell)
    pods = release.pods()
    release.kubectl("delete", *(f"pvc/data-{pod}" for pod in pods), *(f"pod/{pod}" for pod in pods))
    doctor.follow(release, shell, "backup-ahead", "backup-closed")
    doctor.wait_until_passes(release, shell)
    expect(clients.send(release, kept)[0] == 200, "the document is restored")


_UNDER_LOAD: Final[dict[str, Callable[[Release, Shell], None]]] = {
    "a node crashes": _crash,
    "a database is removed": _remove_database,
    "a volume is lost": _lose_volume,
    "a token expires": _expire_token,
    "the backup is damaged": _heal,
    "the backup key is lost": _lose_backup_key,
    "the backup moves": _move_backup,
    "a node hangs": _hang,
}
#: Requests fail during these.
_OUTAGES: Final = (_lose_two_volumes_while_a_node_hangs, _miss_rotation)


def incidents(setup: Setup) -> bool:
    """Break a release in one way after another, and repair it only as it advises."""
    with namespace("incidents", setup) as release, operator_shell(release) as shell:
        # The kubelet would restart a node that hangs before the doctor has seen it.
        release.values["livenessProbe"] = {"failureThreshold": 1000}
        install_with_follower(release, shell)
        clients.start_pod(release)
        _lose_creates(release, shell)
        release.kubectl("delete", "pod", clients.POD)

        def recover(provoke_and_follow: Callable[[Release, Shell], None]) -> None:
            provoke_and_follow(release, shell)
            doctor.wait_until_passes(release, shell)

        with clients.inside(release) as load:
            written, monitor = clients.write_ledger(release), LoadMonitor({"inside": load})
            for name, incident in _UNDER_LOAD.items():
                monitor.run_step(name, partial(recover, incident))
            has_served = succeeded(monitor)
        for outage in _OUTAGES:
            recover(outage)
        # A new pod has the credentials of the rotation.
        release.kubectl("delete", "pod", clients.POD)
        clients.start_pod(release)
        wrong = clients.wrong_documents(release, written)
        say(f"{wrong} of {len(documents_of(written)):,} documents are wrong")
        return has_served and not wrong
