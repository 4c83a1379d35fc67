"""The critical findings and the refusals that no scenario provokes on the chart, and why.

A finding is named by its code. ``tests/incidents`` provokes most of them without Kubernetes.
"""

from typing import Final

_NEEDS_FILES: Final = "only `stele` beside a local node's process and files reports it"
_NO_BALANCER: Final = "it is about the load balancer of `stele up`, which a release lacks"
_NEEDS_NETWORK: Final = "a restricted namespace cannot break the network; the advice has no command"
_NEEDS_CLOCK: Final = "a pod has its machine's clock, which a scenario must not set"
_NEEDS_RECORDS: Final = "it needs records that are corrupt inside intact, encrypted tables"

CANNOT_OCCUR: Final = {
    "hangs": f"{_NEEDS_FILES}; a pod that hangs is `swallowed`",
    "removed": f"{_NEEDS_FILES}; in `incidents` such a node restarts by itself",
    "no-database": f"{_NEEDS_FILES}; a pod creates a database, and is rebuilt",
    "no-databases": f"{_NEEDS_FILES}; a release on empty volumes is behind its backup",
    "recoverable": f"{_NEEDS_FILES}; if all nodes set a database aside, that is `copies-doubted`",
    "taken": "each pod has ports of its own",
    "edge-idle": _NO_BALANCER,
    "edge-skips": _NO_BALANCER,
    "a start that `stele serve` refuses": "a release runs `stele run`, and its follower closes it",
}

NOT_PROVOKED: Final = {
    "silent": "it is the fallback for an error that has no other code, and advises as `down` does",
    "moved": "it needs a stale DNS record, and another node's pod at that address",
    "broken-off": "it needs a proxy, such as a service mesh, that resets connections",
    "hellos": "it needs a peer with foreign credentials, and a pod loads only its release's files",
    "unreachable": _NEEDS_NETWORK,
    "no-route": _NEEDS_NETWORK,
    "heard": _NEEDS_NETWORK,
    "links": _NEEDS_NETWORK,
    "links-of": _NEEDS_NETWORK,
    "clock": _NEEDS_CLOCK,
    "clock-back": _NEEDS_CLOCK,
    "disk": "it needs a StorageClass that limits and enlarges volumes; the advice has no command",
    "damage-left": _NEEDS_RECORDS,
    "damage-quarantined": _NEEDS_RECORDS,
    "removals": "only a bug in Stele causes it",
    "region-silent": "`regions` gets `region-lost`, which has the same advice and more",
    "regions-gone": "it needs two releases that run, but cannot reach each other",
    "a restore into an older format": "it needs a cluster of an earlier release, not finalized",
    "a start on a volume of another format": "it needs the image of a release before the last one",
}
