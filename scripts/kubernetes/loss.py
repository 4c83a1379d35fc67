"""Scenarios that lose all volumes or the whole release, and recover with the manual's commands."""

import json
import secrets
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from scripts.kubernetes import clients, runbook
from scripts.kubernetes.lifecycle import expect_failure
from scripts.kubernetes.recovery import new_identity
from scripts.kubernetes.release import NAME, TIMEOUT_S, Object, Release, Setup, namespace, until
from scripts.kubernetes.runbook import LOST_RELEASE, LOST_VOLUMES
from scripts.kubernetes.shell import Shell, advice_in, operator_shell
from scripts.stage.expect import expect
from scripts.stage.report import print_raw, say
from scripts.stage.workload.history import Operation, documents_of

#: The last of these takes effect only after a restart.
_SETTINGS: Final = {
    "documents.object_ttl_s": 86_400,
    "lifecycle.recovery_window_s": 0,
    "lifecycle.tombstone_retention_s": 40 * 86_400,
}
#: Prints the people whose content is in any layer of the backup. Fails if a file is not encrypted.
_SEARCH_BACKUP: Final = """
import pathlib, pyrage, re
from compression import zstd
keys = re.findall("AGE-SECRET-KEY-.*", pathlib.Path("/operator/backup.key").read_text())
identities = [*map(pyrage.x25519.Identity.from_str, keys)]
files = pathlib.Path("/backup").glob("*/*.records/*")
plain = {file: pyrage.decrypt(file.read_bytes(), identities) for file in files}
text = "".join(zstd.decompress(plain[file]).decode() for file in plain if ".zst" in file.name)
print(*re.findall("about (user:[0-9]+)", text))
"""


def _expect_status(release: Release, what: str, path: str, status: int, token: str = "") -> None:
    found = {pod: clients.send(release, path, pod=pod, token=token)[0] for pod in release.pods()}
    expect(set(found.values()) == {status}, f"{what} gets {status} from every node, not {found}")
    say(f"{what}: {status} from every node")


def _state(release: Release) -> Object:
    """Return everything besides the documents that a restore must bring back."""
    layout, access = release.members(), json.loads(release.stele("token", "list", "--output=json"))
    settings = json.loads(release.stele("config", "get", "--output=json"))["settings"]
    return {
        "settings": {
            (row["key"], node): (row["value"], row["source"])
            for row in settings
            for node in row["nodes"]
        },
        "copies": layout["copies"],
        "members": {member["id"]: member["zone"] for member in layout["members"]},
        "quotas": access["quotas"],
        "revocations": access["revoked"],
    }


def _expect_in_backup(release: Release, *people: str) -> None:
    """Check that the backup's files have the content of exactly these people."""
    found = set(release.run_job("backup", "python", "-c", _SEARCH_BACKUP).split())
    expect(found == set(people), f"the backup has the content of {people}, not {found}")
    say(f"the backup's encrypted files have the content of {', '.join(people)} only")


def _restart_nodes(release: Release) -> None:
    release.kubectl("rollout", "restart", f"statefulset/{NAME}")
    release.kubectl("rollout", "status", f"statefulset/{NAME}", f"--timeout={TIMEOUT_S}s")


def _grow(release: Release) -> None:
    """Start with one member and one copy, which only `existingSecret` allows, and grow to three."""
    release.create("Secret", "identity", stringData=new_identity(release))
    release.deploy(
        existingSecret="identity", config="[replication]\ncopies = 1", backup={"size": "1Gi"}
    )
    nodes = tomllib.loads(release.secret(f"{NAME}-cluster")["operator.stele"])["node"]
    expect(sum(not node.get("joins") for node in nodes) == 1, "the cluster started with one member")
    release.deploy(config="[replication]\ncopies = 3")
    # From here on, only the controller knows how many copies an empty cluster must regain.
    release.deploy(config="[replication]\n")
    expect(release.members()["copies"] == 3, "the replication factor is 3")
    say("grown from one member and one copy to three")


def _configure(release: Release) -> str:
    """Change settings, set a quota and revoke a token. Returns that token."""
    for key, value in _SETTINGS.items():
        release.stele("config", "set", key, str(value))
    _restart_nodes(release)
    release.stele("tenant", "limit", "shop", "--requests-per-s=5000")
    token = release.stele("token", "new", "leaked", "--tenant=shop").strip()
    release.stele("token", "revoke", "leaked")
    return token


@dataclass(frozen=True)
class _Before:
    """What a release had before the loss. The documents are given by their paths."""

    state: Object
    written: Sequence[Operation]
    erased: str
    kept: str
    #: The shop's token and CA certificate, and a revoked token.
    application: Mapping[str, str]
    revoked: str


def _fill_and_back_up(release: Release, shell: Shell) -> _Before:
    """Configure and fill a release, back it up, and then erase a person and save the receipt."""
    revoked = _configure(release)
    clients.start_pod(release)
    written = clients.write_ledger(release)
    erased, kept = clients.create_about(release, "user:42"), clients.create_about(release, "user:7")
    print_raw(release.run_job("backup").strip())
    _expect_in_backup(release, "user:7", "user:42")
    state = _state(release)
    status, receipt = clients.send(release, "/subjects/erase", {"subject": "user:42"})
    expect(status == 202, f"the person is erased, not {status} {receipt}")
    (shell.directory / "receipts").mkdir()
    (shell.directory / "receipts" / "user-42.json").write_text(receipt)
    return _Before(state, written, erased, kept, release.secret(f"{NAME}-token-shop"), revoked)


def _restore_and_admit_clients(release: Release, shell: Shell) -> None:
    """Take steps 3 to 5 of the restore after the loss of all volumes."""
    release.check()
    shell.follow(LOST_VOLUMES, 3)
    suggested = advice_in(release.wait_for_job("restore-all"))
    manual = "\n".join(runbook.commands(LOST_VOLUMES, 4, 5))
    for command in suggested:
        words = command.replace(f" --namespace {release.namespace}", "")
        expect(words in manual, f"the log's command `{words}` is in the manual's next steps")
    expect(len(suggested) == 2, f"the log advises a restart and a backup, not {suggested}")
    shell.follow(LOST_VOLUMES, 4)
    connect = partial(clients.send, release, "/documents?key=absent")
    # A Service without endpoints rejects or drops connections, depending on the network.
    expect_failure(connect, "in create_connection")
    shell.follow(LOST_VOLUMES, 5)
    until("the Service admits clients", connect)


def _is_restored(release: Release, before: _Before) -> bool:
    for name, value in _state(release).items():
        expect(value == before.state[name], f"the {name} are {before.state[name]}, not {value}")
    say(f"equal to those at the backup: {', '.join(before.state)}")
    authority = release.secret(f"{NAME}-token-shop")["ca.crt"]
    expect(authority == before.application["ca.crt"], "applications can keep their ca.crt")
    token = before.application["token"]
    _expect_status(release, "the erased person's document", before.erased, 410)
    _expect_status(release, "another person's document, old token", before.kept, 200, token)
    _expect_status(release, "the revoked token", before.kept, 401, before.revoked)
    wrong = clients.wrong_documents(release, before.written)
    say(f"restored: {wrong} of {len(documents_of(before.written)):,} documents are wrong")
    return not wrong


def restore(setup: Setup) -> bool:
    """Grow and configure a release, back it up, erase a person, lose all volumes, and restore."""
    with namespace("restore", setup) as release, operator_shell(release) as shell:
        _grow(release)
        before = _fill_and_back_up(release, shell)
        shell.follow(LOST_VOLUMES, 1)
        shell.follow(LOST_VOLUMES, 2)
        lost = [name for name, value in _state(release).items() if value != before.state[name]]
        expect(lost == ["settings", "quotas", "revocations"], f"the cluster has regrown: {lost}")
        _expect_status(release, "a document before the restore", before.kept, 404)
        # A client may have reached the empty nodes before the operator closed the Service.
        early = clients.create_about(release, "user:9", pod=f"{NAME}-0")
        _restore_and_admit_clients(release, shell)
        _expect_in_backup(release, "user:7", "user:9")
        _expect_status(release, "a document from after the loss", early, 200)
        return _is_restored(release, before)


def _lose_release(release: Release, shell: Shell) -> _Before:
    """Install and fill a release, and then remove everything but its backup volume."""
    release.deploy(backup={"size": "1Gi"})
    shell.follow(runbook.SAVING)
    before = _fill_and_back_up(release, shell)
    release.kubectl("delete", "pod", clients.POD)
    release.lose_all_but_the_backup()
    say("the release, its Secrets and its nodes' volumes are lost")
    return before


def _recover(release: Release, shell: Shell) -> None:
    """Take steps 2 to 5 of the restore after the loss of the release."""
    shell.follow(LOST_RELEASE, 2, 3, 4)
    clients.start_pod(release)
    _restore_and_admit_clients(release, shell)
    _expect_in_backup(release, "user:7")


def _create_node_keys(release: Release) -> None:
    release.create("Secret", "node-keys", stringData={"node-keys": f"{secrets.token_hex(32)}\n"})
    release.values["nodeKeys"] = {"secret": "node-keys"}


def _expect_own_node_keys(release: Release) -> None:
    """Check that the mounted list wraps every page of every node."""
    nodes = json.loads(release.stele("status", "--output=json"))["nodes"]
    for view in (node["status"]["node_keys"] for node in nodes):
        own, derived = view["keys"]
        is_wrapped = own["pages"] and not (derived["pages"] or view["unwrapped_pages"])
        expect(is_wrapped, f"a node's own key wraps all of its pages, not {view}")
    say(f"the mounted node key wraps all pages of {len(nodes)} nodes")


def uninstalled(setup: Setup, *, gitops: bool) -> bool:
    """Lose the release, its Secrets and its nodes' volumes, and recover by the manual."""
    with namespace("uninstalled", setup) as release, operator_shell(release) as shell:
        release.gitops = gitops
        _create_node_keys(release)
        before = _lose_release(release, shell)
        # The nodes' keys are lost too. A restore needs only the backup's key.
        _create_node_keys(release)
        _recover(release, shell)
        _expect_own_node_keys(release)
        return _is_restored(release, before)


def reinstalled(setup: Setup) -> bool:
    """Install a lost release again without its Secret, and follow the advice of its failed Jobs."""
    with namespace("reinstalled", setup) as release, operator_shell(release) as shell:
        before = _lose_release(release, shell)
        release.deploy()
        release.put("written to the wrong cluster", "--tenant=shop", "--key=interim")
        release.kubectl("create", "job", "nightly", f"--from=cronjob/{NAME}-backup")
        shell.follow(LOST_VOLUMES, 2)
        shell.follow(LOST_VOLUMES, 3, job_fails=True)
        for job in ("nightly", "restore-all"):
            log = release.wait_for_job(job, fails=True)
            advice_in(log, cites=LOST_RELEASE)
            expect(f"Secret {NAME}-cluster" in log, f"the log of {job} names the Secret")

        shell.follow(LOST_RELEASE, 1)
        _recover(release, shell)
        shell.follow(LOST_RELEASE, 6)
        _expect_status(release, "the interim document", "/documents?key=interim", 200)
        return _is_restored(release, before)


def swapped_secret(setup: Setup) -> bool:
    """Put the Secret back under a reinstalled release, and follow the controller's advice."""
    with namespace("swapped", setup) as release, operator_shell(release) as shell:
        before = _lose_release(release, shell)
        release.deploy()
        mounted = release.secret(f"{NAME}-nodes")
        shell.follow(LOST_RELEASE, 3)
        message = release.wait_for_log("volumes belong to cluster")
        expect(release.secret(f"{NAME}-nodes") == mounted, "the running nodes keep their files")
        shell.run(advice_in(message, cites=LOST_VOLUMES))
        shell.follow(LOST_VOLUMES, 2)
        clients.start_pod(release)
        _restore_and_admit_clients(release, shell)
        return _is_restored(release, before)
