"""A node's preStop hook: during a scale-down, keeps the node running until it has left the layout.

It also delays a rolling restart until rebalancing has finished, and returns at once for any other
termination. `plan.may_stop` and `plan.delays_rollout` make the decisions.
"""

import os
import time
import tomllib
from pathlib import Path
from typing import Final

from .admin import NODES_MIN, Admin
from .errors import Transient
from .kube import Forbidden, Kubernetes, pod_of
from .plan import delays_rollout, may_stop
from .release import Release, ordinal_of

_POLL_S: Final = 2.0
#: An unreachable Kubernetes API delays an ordinary restart by this many attempts per check.
_ATTEMPTS: Final = 3


def replicas_of(kubernetes: Kubernetes, release: Release) -> int:
    """Return the StatefulSet's replicas; 0 if the release is being deleted."""
    try:
        found = kubernetes.get("statefulsets", release.name)
    except Forbidden:
        return 0  # Uninstalling the release has removed the service account.
    if found is None or "deletionTimestamp" in found["metadata"]:
        return 0
    # Deleting a namespace removes its pods first, and its StatefulSet only when they are all gone.
    if not any(kubernetes.get("pods", release.pod(n)) for n in range(NODES_MIN)):
        return 0
    return int(found["spec"]["replicas"])


def _serves(kubernetes: Kubernetes, pod: str) -> bool:
    found = kubernetes.get("pods", pod)
    return found is not None and pod_of(found).serves


def _is_outdated(kubernetes: Kubernetes, release: Release, ordinal: int) -> bool:
    """Return whether the StatefulSet is rolling out another template than that of this pod."""
    pod = kubernetes.get("pods", release.pod(ordinal))
    statefulset = kubernetes.get("statefulsets", release.name)
    if pod is None or statefulset is None:
        return False
    status = statefulset.get("status", {})
    # Kubernetes deletes the first pod before it updates the status.
    is_current = status.get("observedGeneration") == statefulset["metadata"]["generation"]
    return not is_current or pod_of(pod).revision != status.get("updateRevision")


def wait_for_rebalancing(
    kubernetes: Kubernetes, admin: Admin, release: Release, ordinal: int
) -> bool:
    """Delay a rolling restart while nodes join or leave, and return whether it was delayed.

    Returns False if this node stops responding, because keeping it then helps nobody.
    """
    held, failures = False, 0
    while failures < _ATTEMPTS:
        try:
            replicas = replicas_of(kubernetes, release)
            # A rollback makes the pod current again, but cannot cancel its termination.
            if ordinal >= replicas or not (held or _is_outdated(kubernetes, release, ordinal)):
                return held
            layout = admin.layout_at(ordinal)
        except Transient as error:
            failures += 1
            print(error, flush=True)
        else:
            if not delays_rollout(ordinal, replicas, layout):
                return held
            held, failures = True, 0
        time.sleep(_POLL_S)
    return False


def main() -> None:
    release, ordinal = Release.from_environment(), ordinal_of(os.environ["POD_NAME"])
    kubernetes = Kubernetes(release.namespace, timeout_s=5)
    operator = tomllib.loads(Path(os.environ["STELE_CLUSTER"]).read_text(encoding="utf-8"))
    # A node that has left may not have received the final layout, so node 0 is queried too.
    admin = Admin(operator, {0: release.host(0), ordinal: "127.0.0.1"})
    held, failures = wait_for_rebalancing(kubernetes, admin, release, ordinal), 0
    while held or failures < _ATTEMPTS:
        try:
            replicas = replicas_of(kubernetes, release)
            layout = admin.layout() if held or ordinal >= replicas > 0 else None
            # Wait for members only. A node that has left is unready until it rejoins, and it may
            # not be able to rejoin before this node has restarted.
            higher = [n for n in range(ordinal + 1, replicas) if layout and n in layout.members]
            higher_serve = all(_serves(kubernetes, release.pod(n)) for n in higher)
        except Transient as error:
            failures += 1
            print(error, flush=True)
        else:
            if may_stop(ordinal, replicas, layout, held=held, higher_serve=higher_serve):
                return
            held = True
        time.sleep(_POLL_S)


if __name__ == "__main__":
    main()
