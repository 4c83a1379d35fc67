"""Clients of a release: in a pod, as an application would run, or on this machine."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from scripts.kubernetes import ledger
from scripts.kubernetes.release import NAME, TIMEOUT_S, Release
from scripts.stage import load
from scripts.stage.play import LOAD_COMMAND, Load, running_load

_POD: Final = "clients"
_TOKEN: Final = f"{NAME}-token-shop"
#: Four clients with this pause send about 40 requests per second.
_PAUSE: Final = "--pause=0.2"
_OPTIONS: Final = (f"https://{NAME}:8000", "--token=/stele/token", "--ca=/stele/ca.crt")


def start_pod(release: Release) -> None:
    """Start a pod that mounts the application's Secret."""
    container = {
        "name": _POD,
        "image": release.setup.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", "86400"],
        "volumeMounts": [{"name": "stele", "mountPath": "/stele"}],
        "resources": {"requests": {"cpu": "10m"}, "limits": {"cpu": "1", "memory": "256Mi"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec = {
        "containers": [container],
        "volumes": [{"name": "stele", "secret": {"secretName": _TOKEN}}],
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        "terminationGracePeriodSeconds": 0,
    }
    release.create("Pod", _POD, spec=spec)
    release.kubectl("wait", "--for=condition=ready", f"pod/{_POD}", f"--timeout={TIMEOUT_S}s")


def python(release: Release, program: str, *arguments: str, stdin: str = "") -> str:
    """Run a program in the pod, and return its output."""
    return release.kubectl(
        "exec", "-i", _POD, "--", "python", "-c", program, *arguments, stdin=stdin
    )


def write_ledger(release: Release) -> str:
    """Create and delete documents, and return the ledger of what was acknowledged."""
    return python(release, _source(ledger.__file__), "write", f"https://{NAME}:8000")


def wrong_documents(release: Release, written: str) -> int:
    """Return how many documents differ from a ledger."""
    program = _source(ledger.__file__)
    return int(python(release, program, "verify", f"https://{NAME}:8000", stdin=written))


def size_of(written: str) -> int:
    return len(json.loads(written))


def _source(file: str) -> str:
    return Path(file).read_text(encoding="utf-8")


@contextmanager
def inside(release: Release) -> Iterator[Load]:
    """Run the load in a new pod."""
    start_pod(release)
    execute = ("kubectl", f"--namespace={release.namespace}", "exec", "-i", _POD, "--")
    with running_load(
        (*execute, "python", "-c", _source(load.__file__), *_OPTIONS, _PAUSE)
    ) as running:
        yield running


@contextmanager
def outside(release: Release) -> Iterator[Load]:
    """Run the load on this machine, through the Service's node port."""
    port = release.get("service", NAME)["spec"]["ports"][0]["nodePort"]
    with TemporaryDirectory(prefix="stele-kubernetes-") as directory:
        for name, text in release.secret(_TOKEN).items():
            (Path(directory) / name).write_text(text, encoding="ascii")
        options = (f"--token={directory}/token", f"--ca={directory}/ca.crt", _PAUSE)
        with running_load(
            (*LOAD_COMMAND, f"https://{release.setup.address}:{port}", *options)
        ) as running:
            yield running
