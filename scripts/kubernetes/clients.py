"""Clients of a release: in a pod, as an application would run, or on this machine."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from msgspec.structs import replace

from scripts.kubernetes.release import NAME, TIMEOUT_S, TOKENS, Release
from scripts.stage import load
from scripts.stage.load import Launcher, Load, running_load
from scripts.stage.report import print_raw
from scripts.stage.workload.history import Operation
from scripts.stage.workload.target import Target

POD: Final = "clients"
#: With this pause, the clients send about 40 requests per second.
_PAUSE_S: Final = 0.5
_SECRETS: Final = {application: f"{NAME}-token-{application}" for application in TOKENS}


def start_pod(release: Release) -> None:
    """Start a pod that mounts each application's Secret at /stele/APPLICATION."""
    container = {
        "name": POD,
        "image": release.setup.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", "86400"],
        "volumeMounts": [{"name": name, "mountPath": f"/stele/{name}"} for name in _SECRETS],
        "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": "1", "memory": "256Mi"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec = {
        "containers": [container],
        "volumes": [{"name": name, "secret": {"secretName": _SECRETS[name]}} for name in _SECRETS],
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        "terminationGracePeriodSeconds": 0,
    }
    release.create("Pod", POD, spec=spec)
    release.kubectl("wait", "--for=condition=ready", f"pod/{POD}", f"--timeout={TIMEOUT_S}s")


def python(release: Release, program: str, *arguments: str, stdin: str = "") -> str:
    """Run a program in the pod, and return its output."""
    # `kubectl exec` does not always pass on the end of the input, so the input is sent as one line.
    program = f"import io, json, sys; sys.stdin = io.StringIO(json.loads(input()))\n{program}"
    line = f"{json.dumps(stdin)}\n"
    return release.kubectl("exec", "-i", POD, "--", "python", "-c", program, *arguments, stdin=line)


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
def inside(release: Release, oldest: tuple[int, int] | None = None) -> Iterator[Load]:
    """Run the workload in a new pod.

    Args:
        oldest: The oldest version that nodes run meanwhile, if it is not that of the tested image.
    """
    start_pod(release)
    target, launcher = _in_pod(release)
    with running_load(replace(target, release=oldest or target.release), launcher) as running:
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
