"""Things that a drill removes, and that must stay gone through a disaster."""

import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event
from typing import Final

from cluster.admin.cluster import Cluster
from docservice.client.errors import Deleted, NotFound, SteleError, Unauthorized
from kvnode.security.tokens import Scope
from kvnode.views import routes
from scripts.recovery.hosts import Hosts
from scripts.stage.cluster import ClusterError, wait_until

#: A killed follower's lock in S3 lasts for 90 s.
_TIMEOUT_S: Final = 300.0
_POLL_S: Final = 0.05
_PURPOSE: Final = "witness"


class Witnesses:
    """A person, a token and a ticket that the backup later knows to be gone."""

    def __init__(self, host: Hosts) -> None:
        self._host, self._name = host, f"witness-{secrets.token_hex(4)}"
        self._token = host.new_token(_PURPOSE)
        request = routes.new_token_request(self._name, [Scope.READ], _PURPOSE, 1)
        self._revoked = Cluster(host.var).send_to_any(request).token
        with host.client(self._token) as client:
            self._id = client.create("an address", key=self._name, subjects=[self._name]).id
            self._ticket = client.secrets.create("x", purpose=_PURPOSE, ttl_seconds=3600).ticket

    def end(self) -> None:
        self._host.stele("token", "revoke", self._name)
        with self._host.client(self._token) as client:
            client.secrets.take(self._ticket, purpose=_PURPOSE)
            order = client.erase_subject(self._name)
            wait_until(lambda: bool(client.get_erasure(order.id).backed_up), _TIMEOUT_S)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Request the person throughout a ``with`` block, and try all three after it."""
        done, client = Event(), self._host.client(self._token)

        def watch() -> None:
            while not done.wait(_POLL_S):
                with suppress(SteleError):
                    client.get(key=self._name)
                    raise ClusterError("a request got a person whose erasure was backed_up")

        with client, ThreadPoolExecutor(1) as threads:
            watcher = threads.submit(watch)
            try:
                yield
            finally:
                done.set()
            watcher.result()
        self.check()

    def read_person(self, node: str) -> int:
        """Request the person from one node, without retries. Returns the status, or 0."""
        try:
            return self._host.get(node, f"/documents/{self._id}", self._token).status
        except OSError:
            return 0

    def check(self) -> None:
        """Raise ClusterError or SteleError unless the first token works, and all three are gone."""
        with self._host.client(self._token) as client, self._host.client(self._revoked) as revoked:
            with suppress(NotFound, Deleted):
                client.get(key=self._name)
                raise ClusterError("a person is back whose erasure was backed_up")
            with suppress(NotFound, Deleted):
                client.secrets.take(self._ticket, purpose=_PURPOSE)
                raise ClusterError("a used ticket opens again")
            with suppress(Unauthorized):
                with suppress(NotFound, Deleted):
                    revoked.get(key=self._name)
                raise ClusterError("a revoked token is accepted")
