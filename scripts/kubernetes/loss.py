"""A scenario that loses all volumes, and restores the release as docs/kubernetes.md describes."""

import json
import tomllib
from functools import partial
from typing import Final

from scripts.kubernetes import clients
from scripts.kubernetes.lifecycle import expect_failure
from scripts.kubernetes.recovery import new_identity
from scripts.kubernetes.release import NAME, TIMEOUT_S, Object, Release, Setup, namespace, until
from scripts.stage.expect import expect
from scripts.stage.report import print_raw, say
from scripts.stage.workload.history import documents_of

#: The last of these takes effect only after a restart.
_SETTINGS: Final = {
    "documents.object_ttl_s": 86_400,
    "lifecycle.recovery_window_s": 0,
    "lifecycle.tombstone_retention_s": 40 * 86_400,
}
#: Sends the request on standard input, and prints the response's status and body.
_SEND: Final = """
import http.client, json, ssl, sys
host, token, method, path, body, headers = json.load(sys.stdin)
context = ssl.create_default_context(cafile="/stele/shop/ca.crt")
connection = http.client.HTTPSConnection(host, 8000, context=context, timeout=30)
connection.request(method, path, body, {"Authorization": f"Bearer {token}", **headers})
response = connection.getresponse()
print(json.dumps([response.status, response.read().decode()]))
"""
#: Prints the people whose content is in any layer of the backup.
_SEARCH_BACKUP: Final = """
import importlib, pathlib, re, sys
package = "backports" if sys.version_info < (3, 14) else "compression"
zstd = importlib.import_module(f"{package}.zstd")
files = pathlib.Path("/backup").rglob("*.zst")
text = "".join(zstd.open(file, "rt", encoding="utf-8").read() for file in files)
print(*re.findall("about (user:[0-9]+)", text))
"""


def _send(
    release: Release, path: str, body: Object | None = None, *, pod: str = "", token: str = ""
) -> tuple[int, str]:
    """Send a GET, or a POST with a body. The defaults are the Service and the shop's token."""
    host = f"{pod}.{NAME}-nodes.{release.namespace}.svc" if pod else NAME
    token = token or release.secret(f"{NAME}-token-shop")["token"]
    post = ("POST", path, json.dumps(body), {"Content-Type": "application/json"})
    request = (host, token, *(post if body else ("GET", path, None, {})))
    status, text = json.loads(clients.python(release, _SEND, stdin=json.dumps(request)))
    return status, text


def _create(release: Release, subject: str, pod: str = "") -> str:
    """Store a person's document on all replicas, and return its path."""
    document = {"content": f"about {subject}", "subjects": [subject]}
    status, text = _send(release, "/documents?w=all", document, pod=pod)
    expect(status == 201, f"a document is created, not {status} {text}")
    return f"/documents/{json.loads(text)['id']}"


def _expect_status(release: Release, what: str, path: str, status: int, token: str = "") -> None:
    found = {pod: _send(release, path, pod=pod, token=token)[0] for pod in release.pods()}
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


def _back_up(release: Release, *people: str) -> None:
    """Take a backup, whose files must then have the content of exactly these people."""
    print_raw(release.run_job("backup").strip())
    found = set(release.run_job("backup", "python", "-c", _SEARCH_BACKUP).split())
    expect(found == set(people), f"the backup has the content of {people}, not {found}")
    say(f"the backup's files have the content of {', '.join(people)} only")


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


def _start_on_empty_volumes(release: Release) -> None:
    """Take steps 1 and 2 of the manual, once the Secret with the receipts exists."""
    pods = sorted(release.pods())
    release.kubectl("scale", "statefulset", NAME, "--replicas=0")
    release.kubectl("wait", "--for=delete", *(f"pod/{pod}" for pod in pods), "--timeout=5m")
    release.kubectl("delete", "pvc", *(f"data-{pod}" for pod in pods))
    say("all volumes are lost")
    options = ["--wait", f"--timeout={TIMEOUT_S}s"]
    if not release.run("helm", "version", "--short").startswith("v3."):
        options.append("--force-conflicts")
    release.submit({"restore": {"inPlace": True, "receiptsSecret": "receipts"}}, *options)
    release.check()


def _restore_and_admit_clients(release: Release) -> None:
    """Take steps 3 to 5 of the manual."""
    print_raw(release.run_job("restore").strip())
    _restart_nodes(release)
    connect = partial(_send, release, "/documents?key=absent")
    expect_failure(connect, "ConnectionRefusedError")
    release.deploy(restore={"inPlace": False, "receiptsSecret": ""})
    until("the Service admits clients", connect)
    _back_up(release, "user:7", "user:9")
    until("`stele doctor` reports no problem", partial(release.stele, "doctor"))


def restore(setup: Setup) -> bool:
    """Grow and configure a release, back it up, erase a person, lose all volumes, and restore."""
    with namespace("restore", setup) as release:
        _grow(release)
        revoked = _configure(release)
        clients.start_pod(release)
        written = clients.write_ledger(release)
        erased, kept = _create(release, "user:42"), _create(release, "user:7")
        _back_up(release, "user:7", "user:42")
        before = _state(release)
        status, receipt = _send(release, "/subjects/erase", {"subject": "user:42"})
        expect(status == 202, f"the person is erased, not {status} {receipt}")

        release.create("Secret", "receipts", stringData={"user-42.json": receipt})
        _start_on_empty_volumes(release)
        lost = [name for name, value in _state(release).items() if value != before[name]]
        expect(lost == ["settings", "quotas", "revocations"], f"the cluster has regrown: {lost}")
        _expect_status(release, "a document before the restore", kept, 404)
        # A client may have reached the empty nodes before the operator closed the Service.
        early = _create(release, "user:9", pod=f"{NAME}-0")
        _restore_and_admit_clients(release)

        for name, value in _state(release).items():
            expect(value == before[name], f"the {name} are {before[name]}, not {value}")
        say(f"equal to those at the backup: {', '.join(before)}")
        _expect_status(release, "the erased person's document", erased, 410)
        _expect_status(release, "another person's document", kept, 200)
        _expect_status(release, "a document from after the loss", early, 200)
        _expect_status(release, "the revoked token", kept, 401, revoked)
        wrong = clients.wrong_documents(release, written)
        say(f"restored: {wrong} of {len(documents_of(written)):,} documents are wrong")
        return not wrong
