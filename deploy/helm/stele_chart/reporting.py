"""Reports the controller's work in its log, readiness probe, metrics and Kubernetes Events."""

import socket
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer
from threading import Thread
from typing import Final

from .errors import Transient
from .health import Health, Outcome
from .kube import Kubernetes
from .release import Release

_METRICS_PORT: Final = 8080
_MESSAGE_LENGTH_MAX: Final = 1000
#: Kubernetes deletes an Event after an hour, so a lasting failure is reported again.
_REPEAT_AFTER_S: Final = 600.0
#: The text of an error may differ on each attempt.
_WARNING_INTERVAL_S: Final = 30.0


def _timestamp() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def log(text: str) -> None:
    print(_timestamp(), text, flush=True)


class Reporter:
    """Publishes the outcome of each iteration.

    Args:
        directory: Where the readiness probe prints the file `status`, and checks for `ready`.
    """

    def __init__(self, kubernetes: Kubernetes, release: Release, directory: Path) -> None:
        self._kubernetes = kubernetes
        self._release = release
        self._directory = directory
        self._status = self._event = ""
        self._warned_s = float("-inf")
        self.health = Health(time.monotonic())
        # The directory outlives a crash of the container.
        (directory / "ready").unlink(missing_ok=True)

    def report(self, outcome: Outcome, status: str, now_s: float) -> None:
        self.health = self.health.after(outcome, now_s)
        if self.health.ready:
            (self._directory / "ready").touch()
        else:
            (self._directory / "ready").unlink(missing_ok=True)
        # A step is logged when it starts.
        if status != self._status and outcome is not Outcome.PROGRESSING:
            self._status = status
            log(status)
            (self._directory / "status").write_text(status, encoding="utf-8")
        if self.health.failing:
            pause_s = _REPEAT_AFTER_S if status == self._event else _WARNING_INTERVAL_S
            if now_s - self._warned_s >= pause_s:
                self._warned_s = now_s
                self._emit("Warning", outcome, status)
        elif status != self._event and outcome is not Outcome.RETRYING:
            self._emit("Normal", outcome, status)

    def _emit(self, kind: str, outcome: Outcome, message: str) -> None:
        """Attach an Event to the StatefulSet. A failure to do so does not stop the controller."""
        self._event, release, now = message, self._release, _timestamp()
        try:
            found = self._kubernetes.get("statefulsets", release.name) or {"metadata": {}}
            event = {
                "metadata": {"generateName": f"{release.name}-"},
                "involvedObject": {
                    "apiVersion": "apps/v1",
                    "kind": "StatefulSet",
                    "namespace": release.namespace,
                    "name": release.name,
                    "uid": found["metadata"].get("uid"),
                },
                "type": kind,
                "reason": outcome,
                "message": message[:_MESSAGE_LENGTH_MAX],
                "source": {"component": "stele-controller"},
                "firstTimestamp": now,
                "lastTimestamp": now,
                "count": 1,
            }
            self._kubernetes.request("POST", "events", "", event)
        except Transient as error:
            log(f"no Event was recorded: {error}")


def serve_metrics(reporter: Reporter) -> None:
    """Serve the metrics from a thread, so that they also show a step that hangs."""

    class Handler(BaseHTTPRequestHandler):
        """Responds to every GET with the metrics."""

        timeout = 5

        def do_GET(self) -> None:
            self.send_response_only(HTTPStatus.OK)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write(reporter.health.metrics(time.monotonic()).encode())

    class Server(TCPServer):
        """Serves one request at a time, over IPv4 and IPv6."""

        address_family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET
        allow_reuse_address = True

    Thread(target=Server(("", _METRICS_PORT), Handler).serve_forever, daemon=True).start()
