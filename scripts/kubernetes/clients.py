"""Clients of a release: in a pod, as an application would run, or on this machine."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts.kubernetes.release import NAME, TIMEOUT_S, TOKENS, Object, Release
from scripts.stage import load
from scripts.stage.expect import expect
from scripts.stage.load import Launcher, Load, running_load
from scripts.stage.report import print_raw
from scripts.stage.workload.history import Operation
from scripts.stage.workload.target import Target

POD: Final = "clients"
#: With this pause, the clients send about 40 requests per second.
_PAUSE_S: Final = 0.5
_SECRETS: Final = {application: f"{NAME}-token-{application}" for application in TOKENS}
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


def start_pod(release: Release) -> None:
    """Start a pod that mounts each application's Secret at /stele/APPLICATION."""
    volumes = [{"name": name, "secret": {"secretName": _SECRETS[name]}} for name in _SECRETS]
    release.create_pod(POD, ["sleep", "86400"], volumes)
    release.kubectl("wait", "--for=condition=ready", f"pod/{POD}", f"--timeout={TIMEOUT_S}s")


def python(release: Release, program: str, *arguments: str, stdin: str = "") -> str:
    """Run a program in the pod, and return its output."""
    # `kubectl exec` does not always pass on the end of the input, so the input is sent as one line.
    program = f"import io, json, sys; sys.stdin = io.StringIO(json.loads(input()))\n{program}"
    line = f"{json.dumps(stdin)}\n"
    return release.kubectl("exec", "-i", POD, "--", "python", "-c", program, *arguments, stdin=line)


def send(
    release: Release, path: str, body: Object | None = None, *, pod: str = "", token: str = ""
) -> tuple[int, str]:
    """Send a GET, or a POST with a body. The defaults are the Service and the shop's token."""
    host = f"{pod}.{NAME}-nodes.{release.namespace}.svc" if pod else NAME
    token = token or release.secret(f"{NAME}-token-shop")["token"]
    post = ("POST", path, json.dumps(body), {"Content-Type": "application/json"})
    request = (host, token, *(post if body else ("GET", path, None, {})))
    status, text = json.loads(python(release, _SEND, stdin=json.dumps(request)))
    return status, text


def create_about(release: Release, subject: str, pod: str = "") -> str:
    """Store a person's document on all replicas, and return its path."""
    document = {"content": f"about {subject}", "subjects": [subject]}
    status, text = send(release, "/documents?w=all", document, pod=pod)
    expect(status == 201, f"a document is created, not {status} {text}")
    return f"/documents/{json.loads(text)['id']}"


def _target(release: Release, host: str, port_field: str, secrets: str) -> Target:
    """Describe a release's Service to the workload.

    Args:
        port_field: "port" or "nodePort", depending on the host.
        secrets: The directory in which the workload finds each application's Secret.
    """
    service = release.get("service", NAME)["spec"]
    addresses = {port["name"]: f"{host}:{port[port_field]}" for port in service["ports"]}
    return Target(
        http={release.region: [f"https://{addresses['https']}"]},
        redis={release.region: [addresses["redis"]]} if "redis" in addresses else {},
        ca=f"{secrets}/shop/ca.crt",
        tokens={name: f"{secrets}/{name}/token" for name in _SECRETS},
        pause_s=_PAUSE_S,
    )


def _in_pod(release: Release) -> tuple[Target, Launcher]:
    execute = ("kubectl", f"--namespace={release.namespace}", "exec", "-i", POD, "--")
    return _target(release, NAME, "port", "/stele"), Launcher(execute, python="python")


def write_ledger(release: Release) -> Sequence[Operation]:
    """Create and delete documents from the pod, and return the history of these requests."""
    return load.write_ledger(*_in_pod(release))


def wrong_documents(release: Release, written: Sequence[Operation]) -> int:
    """Read a ledger's documents from the pod, and return how many are wrong."""
    target, launcher = _in_pod(release)
    violations = load.check_ledger(target, written, launcher)
    if violations:
        print_raw(f"the first of {len(violations):,} differences: {violations[0]}")
    return len(violations)


@contextmanager
def inside(release: Release) -> Iterator[Load]:
    """Run the workload in a new pod."""
    start_pod(release)
    target, launcher = _in_pod(release)
    with running_load(target, launcher) as running:
        yield running


@contextmanager
def outside(release: Release) -> Iterator[Load]:
    """Run the workload on this machine, through the Service's node ports."""
    with TemporaryDirectory(prefix="stele-kubernetes-") as directory:
        for application, secret in _SECRETS.items():
            Path(directory, application).mkdir()
            for name, text in release.secret(secret).items():
                Path(directory, application, name).write_text(text, encoding="ascii")
        with running_load(
            _target(release, release.setup.address, "nodePort", directory)
        ) as running:
            yield running
