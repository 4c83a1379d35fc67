"""Scenarios with two releases or the user's own Secrets. Each returns True if it passed."""

import os
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvnode.security.authority import new_certificate_authority
from scripts.kubernetes import clients, doctor
from scripts.kubernetes.lifecycle import succeeded
from scripts.kubernetes.release import NAME, Object, Release, Setup, namespace, until
from scripts.kubernetes.shell import advice_in, operator_shell
from scripts.stage.expect import expect
from scripts.stage.play import LoadMonitor
from scripts.stage.report import say
from scripts.stage.workload.history import Effect, Operation, Result, documents_of

_CREDENTIALS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
#: The error of a read that finds nothing while another region is unreachable.
_UNCONFIRMED_MISS: Final = "region us may have the document"
#: Authenticates over the Redis protocol, trusting only the certificate on standard input.
_REDIS: Final = """
import socket, ssl, sys
context = ssl.create_default_context(cadata=sys.stdin.read())
token = open("/stele/shop/token").read()
with context.wrap_socket(socket.create_connection((sys.argv[1], 6379), 10),
                         server_hostname=sys.argv[1]) as link:
    link.sendall(f"*2\\r\\n$4\\r\\nAUTH\\r\\n${len(token)}\\r\\n{token}\\r\\n".encode())
    print(link.recv(100).decode())
"""


def s3_values(release: Release) -> Object:
    """Store the AWS_* variables' key in the Secret s3, and return the chart's value `s3`."""
    release.create("Secret", "s3", stringData={name: os.environ[name] for name in _CREDENTIALS})
    endpoint, region = (os.environ.get(f"AWS_{name}", "") for name in ("ENDPOINT_URL", "REGION"))
    return {"endpoint": endpoint, "region": region, "existingSecret": "s3"}


def _fingerprint(release: Release) -> Object:
    """Return everything that another release's controller could have changed."""
    secrets = release.get("secrets")["items"]
    return {
        "secrets": {s["metadata"]["name"]: s["metadata"]["resourceVersion"] for s in secrets},
        "pods": release.uids(),
        "layout": release.members(),
        "tokens": release.stele("token", "list", "--output=json"),
        # A pod's own file changes when its node is given a new certificate.
        "files": [
            release.kubectl("exec", pod, "--", "sha256sum", "/etc/stele/node.stele")
            for pod in sorted(release.pods())
        ],
        "rejected peers": [
            release.kubectl("logs", pod).count('"peer.refused"') for pod in sorted(release.pods())
        ],
    }


def _copy_secrets(original: Release, drill: Release) -> None:
    """Install with same-named copies of the original release's Secrets, which must do nothing."""
    copies = (f"{NAME}-cluster", f"{NAME}-nodes")
    for name in copies:
        drill.create("Secret", name, stringData=original.secret(name))
    drill.submit({})
    drill.wait_for_log(f"belongs to the release {original.namespace}/{NAME}")
    phases = {pod["status"]["phase"] for pod in drill.pods().values()}
    expect(phases == {"Pending"}, "no node starts with another release's files")
    drill.run("helm", "uninstall", NAME, "--wait")
    until("the pods are gone", lambda: not drill.pods())
    drill.kubectl("delete", "secret", *copies)


def _restore(original: Release, drill: Release, url: str, written: Sequence[Operation]) -> None:
    drill.create("Secret", "original", stringData=original.secret(f"{NAME}-cluster"))
    drill.deploy(s3=s3_values(drill), restore={"from": url, "identitySecret": "original"})
    clients.start_pod(drill)
    wrong = clients.wrong_documents(drill, written)
    say(f"restored: {wrong} of {len(documents_of(written)):,} documents are wrong")
    expect(not wrong, "the restored cluster has the tenants' documents and deletions")
    authorities = {release.secret(f"{NAME}-cluster")["ca.crt"] for release in (original, drill)}
    expect(len(authorities) == 2, "the restored cluster has its own certificate authority")


def backup(setup: Setup) -> bool:
    """Back up to S3, and restore in another namespace without touching the original."""
    with namespace("original", setup) as original, namespace("drill", setup) as drill:
        url = f"{setup.s3.rstrip('/')}/{original.namespace}"
        original.deploy(nodes=4, s3=s3_values(original), backup={"url": url})
        say("installed")
        with clients.inside(original) as load:
            written = clients.write_ledger(original)
            monitor = LoadMonitor({"original": load})
            monitor.run_step("backup to S3", lambda: say(original.run_job("backup").strip()))
            before = _fingerprint(original)
            monitor.run_step("Secrets copied", partial(_copy_secrets, original, drill))
            monitor.run_step("restore drill", partial(_restore, original, drill, url, written))
            after = _fingerprint(original)
            changed = [key for key in before if before[key] != after[key]]
            say(f"compared the original's {', '.join(before)}; changed: {changed or 'nothing'}")
            return succeeded(monitor) and not changed


def new_identity(release: Release) -> dict[str, str]:
    """Create a cluster identity with the image's `stele`, as the manual describes."""
    script = "stele cluster new /tmp/identity --node seed=localhost >&2 && sleep 86400"
    release.create_pod("identity", ["sh", "-c", script])

    def read(name: str) -> str:
        return release.kubectl("exec", "identity", "--", "cat", f"/tmp/identity/{name}")  # noqa: S108

    until("the identity exists", partial(read, "ca.key"))
    files = {name: read(name) for name in ("ca.key", "operator.stele", "backup.key")}
    release.kubectl("delete", "pod", "identity")
    return files


def _rotate_regions(first: Release, other: Release) -> None:
    """Rotate the credentials of two regions, as the manual describes."""
    secret = partial(first.secret, f"{NAME}-cluster")
    old = secret()["ca.crt"]
    for release in (first, other):
        release.submit({"rotation": {"start": 1}})
    other.wait_for_log("needs the new CA of region eu")
    until("the new CA exists", lambda: secret()["ca.crt"] != old)
    other.replace_secret("identity", other.secret("identity") | {"ca.key": secret()["ca.key"]})
    for release in (first, other):
        release.wait()
    for release in (first, other):
        release.submit({"rotation": {"start": 1, "finish": 1}})
    for release in (first, other):
        release.wait()
    new = other.secret(f"{NAME}-cluster")["ca.crt"]
    expect(new == secret()["ca.crt"] and old not in new, "both regions trust only the new CA")


def _lose_region(survivor: Release, lost: Release, written: Sequence[Operation]) -> None:
    lost.remove()
    wrong = clients.wrong_documents(survivor, written)
    say(f"{wrong} of the deleted region's {len(documents_of(written)):,} documents are wrong")
    expect(not wrong, "the remaining region serves everything that was replicated")


def _forget_region(survivor: Release) -> None:
    # For the first minutes, the advice is the manual's section, which has the next command.
    advice_in(doctor.wait_for(survivor, "region-lost")["do"])
    survivor.stele("region", "gone", "us", "--yes")
    survivor.deploy(regions={"eu": survivor.values["regions"]["eu"]})
    survivor.wait_until_healthy()
    survivor.restart(f"{NAME}-1")
    survivor.wait_until_healthy()
    with operator_shell(survivor) as shell:
        doctor.follow(survivor, shell, "unwiped")
    survivor.stele("config", "set", "lifecycle.backup_required", "false")
    until("the doctor passes", partial(survivor.stele, "doctor"))


def _failed_only_to_confirm_misses(monitor: LoadMonitor, history: Sequence[Operation]) -> bool:
    """Return whether every failure was a read of a document that was never created.

    The workload reads other tenants' ids. While a region is unreachable, such a read gets 503
    instead of 404, because the document might have been created in that region.
    """
    created = {
        (create.document.tenant, create.document.name)
        for create in history
        if create.effect is Effect.CREATE and create.result is Result.OK
    }
    unconfirmed = {
        (read.document.tenant, read.document.name)
        for read in history
        if _UNCONFIRMED_MISS in read.detail
    }
    say(f"{len(unconfirmed)} misses were unconfirmed, {len(unconfirmed & created)} of them wrongly")
    has_other_failures = any(_UNCONFIRMED_MISS not in failure for failure in monitor.failures)
    return not has_other_failures and created.isdisjoint(unconfirmed)


def regions(setup: Setup) -> bool:
    """Run two regions in two namespaces, grow one, rotate the credentials, and delete the other."""
    with namespace("eu", setup) as eu, namespace("us", setup) as us:
        identity, both = new_identity(eu), {"eu": eu, "us": us}
        places = {name: {"namespace": release.namespace} for name, release in both.items()}
        for name, release in both.items():
            release.create("Secret", "identity", stringData=identity)
            release.deploy(region=name, regions=places, existingSecret="identity")
        eu.wait_until_healthy()
        say("installed both regions")
        with clients.inside(eu) as load:
            monitor = LoadMonitor({"eu": load})
            monitor.run_step("eu: 3 to 4 nodes", partial(eu.deploy, nodes=4, names=["eu.example"]))
            monitor.run_step("rotation", partial(_rotate_regions, eu, us))
            clients.start_pod(us)
            written = clients.write_ledger(us)
            until("us has replicated to eu", lambda: not clients.wrong_documents(eu, written))
            monitor.run_step("us is deleted", partial(_lose_region, eu, us, written))
            monitor.run_step("us is declared gone", partial(_forget_region, eu))
            passed = monitor.end() and _failed_only_to_confirm_misses(monitor, load.history)
            return passed and not clients.wrong_documents(eu, written)


def _certificate(release: Release) -> str:
    """Store a certificate as cert-manager would, and return that of its issuer."""
    issuer = new_certificate_authority("0" * 32, "issuer", now_s=time.time())
    issued = issuer.issue_credentials("service", "0" * 32, NAME, [NAME], now_s=time.time())
    data = {"tls.crt": issued.certificate, "tls.key": issued.key}
    release.kubectl("delete", "secret", "certificate", "--ignore-not-found")
    release.create("Secret", "certificate", type="kubernetes.io/tls", stringData=data)
    return issuer.certificate


def own_secrets(setup: Setup) -> bool:
    """Use the user's own identity and certificate, the Redis protocol and a NetworkPolicy."""
    with namespace("secrets", setup) as release:
        release.create("Secret", "identity", stringData=new_identity(release))
        issuer = _certificate(release)
        release.deploy(
            existingSecret="identity",
            tls={"existingSecret": "certificate"},
            networkPolicy={"enabled": True},
        )
        clients.start_pod(release)
        release.run("helm", "test", NAME)

        def authenticates(trusted: str) -> bool:
            return clients.python(release, _REDIS, NAME, stdin=trusted).startswith("+OK")

        expect(authenticates(issuer), "a Redis client can authenticate")
        before = release.uids()
        until("the nodes use a renewed certificate", partial(authenticates, _certificate(release)))
        say("the certificate was renewed")
        release.kubectl("delete", "secret", f"{NAME}-cluster")
        until("the Secret is derived again", partial(release.secret, f"{NAME}-cluster"))
        release.restart(f"{NAME}-1")
        release.wait_until_healthy()
        say("the cluster's Secret was derived again from existingSecret")
        return release.uids()[f"{NAME}-0"] == before[f"{NAME}-0"]
