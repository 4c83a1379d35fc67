"""Erases documents on real nodes under faults, and searches all their files afterwards.

Both scenarios start alike. Some documents reach every replica and the backup. Then one node is
killed and region b is frozen, and more documents are created through a node that is not their
replica, so that it holds their content as a hint and in its outbox.
"""

import hashlib
import json
import secrets
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvnode.topology.ids import format_document_id, id_from_idempotency_key
from scripts.stage.cluster import ClusterError, LocalCluster, call, wait_until
from scripts.stage.search import search, traces_of

_OTHER_DOCUMENTS: Final = 500
_STRICT: Final = "consistency=quorum"
_ONE: Final = "consistency=one"
#: Extra time for quick runs, because a busy test machine may miss the deadline.
_GRACE_S: Final = 90.0


def configuration(copies: int, deadline_s: float | None) -> str:
    """Return the cluster's settings. Without a deadline, the lifecycle has its defaults."""
    text = f"[replication]\ncopies = {copies}\n[storage]\nballast_bytes = 0\n"
    text += "[gossip]\ninterval_s = 0.2\n"
    if deadline_s is not None:
        text += f"[lifecycle]\nerasure_deadline_s = {deadline_s}\nrecovery_window_s = 1\n"
        text += "purge_bucket_s = 1\nclock_skew_max_s = 1\n"
    return text


class Secret(NamedTuple):
    """A test document, with the byte strings that would reveal it in a file."""

    name: str
    key: str
    id: str
    traces: dict[str, bytes]


class Scenario:
    """The erasure scenarios. They need two regions, each with one node more than replicas.

    Args:
        is_quick: Leave out the steps that need a fast machine, and some that take long.
    """

    def __init__(
        self, cluster: LocalCluster, say: Callable[[str], None], *, is_quick: bool
    ) -> None:
        self._cluster = cluster
        self._say = say
        self._is_quick = is_quick
        self._holder, self._neighbour, *_, self._down = cluster.regions["a"]
        self._backup = cluster.directory / "backup"
        self._keys = (f"key-{secrets.token_hex(12)}" for _ in count())

    def by_command(self) -> None:
        """Check that ``stele erase`` clears the live nodes, and succeeds only when all are up."""
        cluster = self._cluster
        self._create_others()
        erased = [self._create("replicated", self._holder)]
        if not self._is_quick:
            erased.append(self._create("deleted before", self._holder))
            self._request("DELETE", f"/{erased[-1].id}")
        kept = self._back_up_and_disrupt(erased)
        erased.append(self._create_pending("in a hint and the outbox"))
        self._expect_on(self._holder, erased[-1])
        for secret in erased:
            receipt = self._erase(secret, exit_code=1)
            states = {node["node"]: node["state"] for node in receipt["nodes"]}
            pending = [node for node, state in states.items() if state != "confirmed"]
            _require(pending == self._unavailable_nodes(), f"the receipt has {states}")
        removed_from = receipt["nodes"][0]["removed_from"]
        _require("outbox" in removed_from, f"the receipt names {removed_from}")
        self._say(
            f"stele erase: exit code 1, and {', '.join(self._unavailable_nodes())} are pending"
        )
        self._expect_gone(erased, self._directories_of_running())
        self._heal()
        if not self._is_quick:
            self._kill_during_erase(erased[0])
        for secret in erased:
            self._erase(secret, exit_code=0)
        self._say(f"stele erase: exit code 0, all {len(cluster.nodes)} nodes confirmed")
        self._expect_gone(erased, [cluster.var.root])
        self._expect_backup_cleared(erased, kept)

    def by_deadline(self, deadline_s: float) -> None:
        """Check that erased, deleted and expired content leaves the disks by the deadline."""
        cluster, ttl_s = self._cluster, 1 if self._is_quick else round(deadline_s / 2)
        self._create_others()
        erased, deleted = (self._create(name, self._holder) for name in ("erased", "deleted"))
        ended = [erased, deleted, self._create("expired", self._holder, ttl_s)]
        kept = self._back_up_and_disrupt(ended[:2] if self._is_quick else ended)
        ended.append(self._create_pending("expired in a hint and the outbox", ttl_s))
        expired_s = time.monotonic() + ttl_s
        ended.append(self._create_pending("erased in a hint and the outbox"))
        for secret in ended[-1:] if self._is_quick else ended[-2:]:
            self._expect_on(self._holder, secret)
        time.sleep(max(0.0, expired_s - time.monotonic()))
        self._request("DELETE", f"/{deleted.id}")
        for secret in (erased, ended[-1]):
            # This delete does not reach the holder, so it can't simply replace the hint there.
            self._request("DELETE", f"/{secret.id}?erase=true&sloppy=false", via=self._neighbour)
        due_s = expired_s + deadline_s
        time.sleep(0 if self._is_quick else deadline_s / 3)
        # With two copies, the only replica that is left would not be ready after a restart.
        victim = self._holder if self._is_quick else self._neighbour
        cluster.kill(victim)
        cluster.start_in_background(victim)
        self._say(f"{victim} was killed with SIGKILL and restarted before the deadline")
        self._expect_gone(ended, self._directories_of_running(), due_s)
        self._heal()
        self._expect_gone(ended, [cluster.var.root], time.monotonic() + deadline_s)
        self._expect_backup_cleared(ended, kept)

    # Documents

    def _request(
        self, method: str, path: str, body: object = None, *, via: str = "", key: str = ""
    ) -> dict[str, Any]:
        url = f"{self._cluster.http_url(via or self._holder)}/documents{path}"
        response = call(method, url, body, {"Idempotency-Key": key} if key else {})
        _require(response.status in (200, 201, 204), f"{method} {path}: {response.body!r}")
        return response.json if response.body else {}

    def _create_others(self) -> None:
        creates = [{"op": "create", "content": f"other {n}"} for n in range(_OTHER_DOCUMENTS)]
        self._request("POST", "/_bulk", {"operations": creates})

    def _create(self, name: str, via: str, ttl_s: int = 0, key: str = "") -> Secret:
        """Create a document. Without a given key it needs a quorum, so replicas store votes.

        With one it is not elected, so that a node which does not own it stores a hint.
        """
        content, query = f"secret {secrets.token_hex(12)}", f"?{_ONE if key else _STRICT}"
        key = key or next(self._keys)
        body = {"content": content} | ({"ttl_seconds": ttl_s} if ttl_s else {})
        created = self._request("POST", query, body, via=via, key=key)
        # kvnode/storage/FORMAT.md defines the fingerprint.
        covered = hashlib.sha256(content.encode()).digest() + ttl_s.to_bytes(8, "big")
        fingerprint = hashlib.blake2b(covered, digest_size=16).digest()
        traces = traces_of(content.encode(), fingerprint) | {"key": key.encode()}
        return Secret(name, key, created["id"], traces)

    def _create_pending(self, name: str, ttl_s: int = 0) -> Secret:
        key = next(self._keys_not_owned_by(self._holder))
        return self._create(name, self._holder, ttl_s, key)

    def _keys_not_owned_by(self, node: str) -> Iterator[str]:
        """Yield keys whose replicas are all the nodes of the region except ``node``."""
        cluster_id = bytes.fromhex(self._cluster.var.settings().cluster_id)
        owners = self._cluster.view(node, "ring")["owners"]
        for key in self._keys:
            tail = format_document_id(id_from_idempotency_key(cluster_id, "", key))[-4:]
            if node not in owners[int(tail, 16) * len(owners) >> 16]:
                yield key

    def _erase(self, secret: Secret, exit_code: int) -> dict[str, Any]:
        name = [secret.id] if exit_code else ["--key", secret.key]
        result = self._cluster.stele("erase", *name, "-o", "json", exit_code=exit_code)
        receipt: dict[str, Any] = json.loads(result.stdout)
        _require(receipt["id"] == secret.id, f"the receipt is for {receipt['id']}")
        return receipt

    # Faults

    def _unavailable_nodes(self) -> list[str]:
        return [self._down, *self._cluster.regions["b"]]

    def _back_up_and_disrupt(self, replicated: Sequence[Secret]) -> Secret:
        """Take a backup, kill one node, and freeze region b.

        Returns a document that is never deleted, to show that the search still finds content.
        """
        cluster, kept = self._cluster, self._create("kept", self._holder)
        cluster.wait_replicated()
        cluster.stele("backup", str(self._backup))
        for secret in replicated:
            regions = {path.parent.name[0] for path, _ in search(cluster.var.root, secret.traces)}
            _require(regions == {"a", "b"}, f"{secret.name!r} is only found in regions {regions}")
            _require(search(self._backup, secret.traces), f"{secret.name!r} is not in the backup")
        self._say(f"{len(replicated)} documents are found in both regions and in the backup")
        cluster.kill(self._down)
        for node in cluster.regions["b"]:
            cluster.send_signal(node, signal.SIGSTOP)
        wait_until(
            lambda: {*self._unavailable_nodes()} <= cluster.status(self._holder)["apart"].keys()
        )
        self._say(f"{self._down} is killed, and region b is frozen")
        return kept

    def _heal(self) -> None:
        for node in self._cluster.regions["b"]:
            self._cluster.send_signal(node, signal.SIGCONT)
        self._cluster.start(self._down)
        self._cluster.wait_connected()
        self._say("all nodes are up again")

    def _kill_during_erase(self, secret: Secret) -> None:
        cluster = self._cluster
        before = len(cluster.events(self._holder, "erasure.requested"))
        with cluster.start_command("erase", secret.id) as erasing:
            wait_until(lambda: len(cluster.events(self._holder, "erasure.requested")) > before)
            cluster.kill(self._down)
        self._say(f"{self._down} was killed during stele erase: exit code {erasing.returncode}")
        cluster.start(self._down)
        cluster.wait_connected()

    # Searches

    def _directory(self, node: str) -> Path:
        return self._cluster.var.root / "nodes" / node

    def _directories_of_running(self) -> list[Path]:
        return [
            self._directory(node)
            for node in self._cluster.nodes
            if node not in self._unavailable_nodes()
        ]

    def _expect_on(self, node: str, secret: Secret) -> None:
        status = self._cluster.status
        wait_until(lambda: self._down in status(node)["hints"])
        _require(status(node)["regions"]["b"]["waiting"], f"{node} has an empty outbox")
        found = {name for _, name in search(self._directory(node), secret.traces)}
        _require(found == {"content", "key", "SHA-256", "fingerprint"}, f"{node} has only {found}")
        self._say(f"{secret.name!r}: content, key, SHA-256 and fingerprint are found on {node}")

    def _expect_gone(
        self, gone: Sequence[Secret], directories: Sequence[Path], due_s: float | None = None
    ) -> None:
        """Require that no file has a trace: now, or at the monotonic time ``due_s``."""
        traces = {
            f"{kind} of {secret.name!r}": trace
            for secret in gone
            for kind, trace in secret.traces.items()
        }

        def found() -> list[str]:
            return [
                f"{name} in {file}" for root in directories for file, name in search(root, traces)
            ]

        if due_s is not None and self._is_quick:
            while found() and time.monotonic() < due_s + _GRACE_S:
                time.sleep(0.5)
        elif due_s is not None:
            time.sleep(max(0.0, due_s - time.monotonic()))
        left = found()
        _require(not left, "; ".join(left))
        places = ", ".join(str(root.relative_to(self._cluster.directory)) for root in directories)
        when = "" if due_s is None else " at the deadline"
        self._say(f"no trace of {len(gone)} documents{when} in {places}")

    def _expect_backup_cleared(self, gone: Sequence[Secret], kept: Secret) -> None:
        self._cluster.stele("backup", str(self._backup))
        self._expect_gone(gone, [self._backup])
        for directory in (self._cluster.var.root, self._backup):
            _require(search(directory, kept.traces), f"a live document is not found in {directory}")
        self._request("GET", f"/{kept.id}?{_STRICT}")


def _require(condition: object, message: str) -> None:
    if not condition:
        raise ClusterError(message)
