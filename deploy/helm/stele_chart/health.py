"""Derives the controller's readiness and metrics from the outcomes of its iterations.

The controller becomes ready when the cluster matches the values. It stays ready while it waits for
a pod or a repair, but not while it is blocked or its steps keep failing.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

#: A restarting pod or API server causes errors for a few seconds, which are not failures yet.
RETRY_TOLERANCE_S: Final = 30.0


class Outcome(StrEnum):
    """The result of one iteration. The values are the reasons of Kubernetes Events."""

    RECONCILED = "Reconciled"
    PROGRESSING = "Progressing"
    WAITING = "Waiting"
    RETRYING = "Retrying"
    BLOCKED = "Blocked"


@dataclass(frozen=True)
class Health:
    """The controller's health after an iteration. Times are those of a monotonic clock."""

    #: When the cluster last matched the values, or else when the controller started.
    reconciled_s: float
    ready: bool = False
    failing: bool = False
    errors: int = 0
    #: When the current series of errors started; None if the last iteration succeeded.
    first_error_s: float | None = None

    def after(self, outcome: Outcome, now_s: float) -> Health:
        if outcome is Outcome.RECONCILED:
            return Health(now_s, ready=True, errors=self.errors)
        if outcome in (Outcome.PROGRESSING, Outcome.WAITING):
            return Health(self.reconciled_s, self.ready, errors=self.errors)
        first_s = now_s if self.first_error_s is None else self.first_error_s
        failing = self.failing or outcome is Outcome.BLOCKED or now_s - first_s >= RETRY_TOLERANCE_S
        ready = self.ready and not failing
        return Health(self.reconciled_s, ready, failing, self.errors + 1, first_s)

    def metrics(self, now_s: float) -> str:
        """Return the metrics in Prometheus' text format."""
        metrics = (
            ("failing", "gauge", int(self.failing), "1 while it is blocked or its steps fail."),
            ("errors_total", "counter", self.errors, "Iterations that failed or were blocked."),
            (
                "unreconciled_seconds",
                "gauge",
                round(now_s - self.reconciled_s),
                "Time since the cluster was last seen to match the values.",
            ),
        )
        return "".join(
            f"# HELP stele_controller_{name} {text}\n# TYPE stele_controller_{name} {kind}\n"
            f"stele_controller_{name} {value}\n"
            for name, kind, value, text in metrics
        )
