"""The three-node cluster on which a scenario runs, with helpers to write and to assert.

A scenario states its expectations with ``check``, ``wait`` and ``expect``, which raise ClusterError
if they are not met. Every write must be acknowledged, so a rejected write is a failure too.
"""

import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import cycle
from typing import Any, Final

from scripts.stage.cluster import Answer, ClusterError, LocalCluster, call, wait_until
from scripts.stage.report import say

#: Contents by id.
Documents = Mapping[str, str]

EVERY_NODE: Final = ("a1", "a2", "a3")
_BULK: Final = 500
_TIMEOUT_S: Final = 60.0
_RETRY_S: Final = 0.1
#: How long a client waits for a node that may still be starting.
_SHORT_TIMEOUT: Final = {"Stele-Timeout-Ms": "500"}


class Stage(LocalCluster):
    """A local cluster that prints each action and each expectation that is met."""

    def check(self, holds: object, description: str) -> None:
        """Print ``description`` if ``holds`` is true, or else raise ClusterError."""
        if not holds:
            state = self.unready_reasons() or "all nodes are ready"
            raise ClusterError(f"expectation failed: {description}; cluster state: {state}")
        say(description)

    def wait(self, description: str, condition: Callable[[], object]) -> None:
        """Wait until the condition holds, and fail if it takes too long."""
        with suppress(ClusterError):
            wait_until(condition, _TIMEOUT_S)
        self.check(condition(), description)

    def expect(
        self,
        nodes: Sequence[str],
        documents: Documents,
        status: int,
        description: str,
        *,
        level: str = "",
    ) -> None:
        """Check that each of these nodes returns this status for each of these documents."""
        query = f"?consistency={level}" if level else ""
        for node in nodes:
            for document_id, content in documents.items():
                until_s = time.monotonic() + _TIMEOUT_S
                # On a busy machine, the first reads may time out.
                while (response := self._read(node, document_id + query)).status >= 500:
                    if time.monotonic() > until_s:
                        break
                    time.sleep(_RETRY_S)
                if response.status != status or (
                    status == 200 and response.json["content"] != content
                ):
                    self.check(
                        False, f"{description}, but {node} returned {response} for {document_id}"
                    )
        if documents:
            say(f"{', '.join(nodes)}: {description}")

    def create(
        self,
        node: str,
        number: int,
        description: str,
        *,
        copies: int = 3,
        ttl_s: int | None = None,
        size: int = 100,
    ) -> dict[str, str]:
        """Create documents through a node, each acknowledged by ``copies`` replicas."""
        # The contents are random, so that compression does not distort the sizes on disk.
        contents = [secrets.token_hex(size // 2) for _ in range(number)]
        extra: dict[str, object] = {} if ttl_s is None else {"ttl_seconds": ttl_s}
        results = self._bulk(
            node,
            [{"op": "create", "content": content} | extra for content in contents],
            copies,
            201,
        )
        say(f"{node}: {number:,} documents are created on {copies} nodes: {description}")
        return {result["id"]: text for result, text in zip(results, contents, strict=True)}

    def delete(
        self, node: str, documents: Iterable[str], description: str, *, copies: int = 3
    ) -> None:
        """Delete documents through a node, each acknowledged by ``copies`` replicas."""
        self._bulk(
            node, [{"op": "delete", "id": document_id} for document_id in documents], copies, 204
        )
        say(f"{node}: {description} (204, on {copies} nodes)")

    def _bulk(
        self, node: str, operations: Sequence[dict[str, Any]], copies: int, status: int
    ) -> list[dict[str, Any]]:
        results: list[dict[str, Any]] = []
        url = f"{self.http_url(node)}/documents/_bulk?w={copies}&sloppy=false"
        for start in range(0, len(operations), _BULK):
            response = call("POST", url, {"operations": operations[start : start + _BULK]})
            results += response.json.get("results", [response.json])
        if failed := [result for result in results if result["status"] != status]:
            raise ClusterError(f"{len(failed)} operations failed, the first with {failed[0]}")
        return results

    def crash(self, *nodes: str, because: str = "") -> None:
        self.kill(*nodes)
        say(f"kill -9 of {' and '.join(nodes)}{because and f': {because}'}")

    def start_watched(self, node: str, *, alive: Documents, gone: Iterable[str]) -> None:
        """Start a node, and check its responses continuously until it is ready.

        Args:
            alive: Live documents. A read may fail, but must never return 404 or 410.
            gone: Deleted documents. A read may fail, but must never return the document.
        """
        self.start_in_background(node)
        response_count, pairs = 0, zip(cycle(alive), cycle(gone), strict=False)

        def ready() -> bool:
            nonlocal response_count
            live_id, deleted_id = next(pairs)
            responses = self._read(node, live_id), self._read(node, deleted_id)
            statuses = [response.status for response in responses]
            if statuses[0] in (404, 410) or statuses[1] == 200:
                raise ClusterError(
                    f"{node} returned {statuses} for live {live_id} and deleted {deleted_id}"
                )
            assert statuses[0] != 200 or responses[0].json["content"] == alive[live_id]
            response_count += sum(status != _NO_RESPONSE.status for status in statuses)
            return not self.unready_reasons()

        wait_until(ready)
        say(f"{node} is ready; all {response_count} responses during its start were correct")

    def lifecycle_values(self, name: str) -> list[Any]:
        """Return a field of ``/admin/lifecycle`` for each running node."""
        return [self.view(node, "lifecycle")[name] for node in sorted(self.running())]

    def hints(self, holder: str, target: str) -> int:
        return int(self.status(holder)["hints"].get(target, {"count": 0})["count"])

    def size(self, node: str) -> int:
        total = 0
        for file in self.var.node_directory(node).iterdir():
            # The database may have deleted the file since it was listed.
            with suppress(FileNotFoundError):
                total += file.stat().st_size
        return total

    def _read(self, node: str, document_id: str) -> Answer:
        """Read a document from a node. The status is 599 if the node is down or still starting."""
        with suppress(OSError):
            return call(
                "GET", f"{self.http_url(node)}/documents/{document_id}", headers=_SHORT_TIMEOUT
            )
        return _NO_RESPONSE


_NO_RESPONSE: Final = Answer(599, {}, b"")
