"""One tenant's application: the Python client at its defaults, and a ledger of what it was told.

All tenants use the same names for their keys and subjects, so a mix-up shows as a foreign value.
"""

import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from math import inf
from random import Random
from threading import Event
from typing import Final

from docservice.client import Client, CreatedDocument, Document
from docservice.client.errors import Deleted, NoSuchErasure, NotFound, SteleError
from scripts.recovery.ledger import Ledger, Restored, Value, Write
from scripts.stage.expect import expect

_PAUSE_S: Final = 0.01
_POLL_S: Final = 0.25
_PENDING_ERASURES_MAX: Final = 5
_PURPOSE: Final = "login"
#: Documents expire before a loss, around its restore, or after the whole drill.
_TTLS_S: Final = (None, None, None, 2, 15, 86_400)


class Application:
    """Sends one request at a time, and outlives its clusters."""

    def __init__(self, tenant: str, random: Random) -> None:
        self.tenant, self.ledger, self._random = tenant, Ledger(), random
        #: The errors of requests that failed before a loss, and may succeed if repeated.
        self.failures = Counter[str]()
        #: The keys of each subject whose erasure has not reported ``backed_up``.
        self._keys: dict[str, list[str]] = {}
        #: By subject, the id of its erasure, or "" if the request must be sent again.
        self._erasures: dict[str, str] = {}
        self._next_poll_s = 0.0

    def run(self, client: Client, lost: Event) -> None:
        """Send requests until the client is closed, which must follow ``lost``."""
        actions = self._sign_up, self._change, self._log_in, self._close_account
        while True:
            try:
                self._random.choices(actions, (10, 25, 10, 1))[0](client)
                self._poll_erasures(client)
            except (SteleError, RuntimeError) as error:
                if lost.is_set():
                    return
                if not (isinstance(error, SteleError) and error.is_transient):
                    raise
                self.failures[type(error).__name__] += 1
            time.sleep(_PAUSE_S)

    def read_back(self, client: Client, contents: Collection[str]) -> Restored:
        """Read every key, and try every ticket. Raises SteleError unless each result is certain."""
        keys, started_s = [*self.ledger.writes], time.time()
        values: dict[str, Value | None] = dict.fromkeys(keys)
        for key, found in zip(keys, client.get_many(keys=keys), strict=True):
            if isinstance(found, Document):
                values[key] = _value_of(found.content, found)
            elif not isinstance(found, NotFound | Deleted):
                raise found
        ended_s = time.time()
        working = [ticket for ticket in self.ledger.tickets if _works(client, ticket)]
        return Restored(values, started_s, ended_s, working, contents)

    @contextmanager
    def _writing(self, keys: Iterable[str], value: Value | None = None) -> Iterator[Write]:
        write = Write(value)
        for key in keys:
            self.ledger.writes.setdefault(key, []).append(write)
        yield write
        write.acknowledged_s = time.time()

    def _sign_up(self, client: Client) -> str:
        subject = f"user:{len(self.ledger.writes)}"
        keys = self._keys[subject] = []
        for number in range(self._random.randint(1, 3)):
            keys.append(f"{subject}/{number}")
            self._store(client, subject, keys[-1])
        return subject

    def _choose_subject(self, client: Client) -> str:
        """Return a recent subject as often as any other, so that keys change within one update."""
        subjects = [subject for subject in self._keys if subject not in self._erasures]
        if not subjects:
            return self._sign_up(client)
        return self._random.choice(self._random.choice((subjects, subjects[-3:])))

    def _store(self, client: Client, subject: str, key: str) -> None:
        content, ttl_s = self._random.randbytes(16).hex(), self._random.choice(_TTLS_S)
        send = client.put if key in self.ledger.writes else client.create
        self.ledger.subjects[content] = subject
        with self._writing([key], Value(content)) as write:
            created = send(content, key=key, ttl_seconds=ttl_s, subjects=[subject])
            write.value = _value_of(content, created)

    def _change(self, client: Client) -> None:
        subject = self._choose_subject(client)
        key = self._random.choice(self._keys[subject])
        last = self.ledger.writes[key][-1]
        if last.acknowledged_s == inf:
            # That write may still be in flight (rule 1 of the ledger).
            return
        if last.value is None or last.value.expires_s < time.time():
            self._store(client, subject, key)
        else:
            self._remove(client, key, last.value)

    def _remove(self, client: Client, key: str, value: Value) -> None:
        how = self._random.choice(("take", "delete", "erase"))
        with self._writing([key]):
            if how != "take":
                client.delete(key=key, erase=how == "erase")
                return
            try:
                expect(client.take(key=key).content == value.content, f"{key} has {value}")
            except NotFound, Deleted:
                expect(value.expires_s <= time.time(), f"{key} still has {value}")

    def _log_in(self, client: Client) -> None:
        subjects = [self._choose_subject(client)]
        secret = client.secrets.create("x", purpose=_PURPOSE, ttl_seconds=3600, subjects=subjects)
        self.ledger.tickets.append(secret.ticket)
        # A ticket that is left waiting is there when the follower next reads the node.
        if self._random.randrange(4):
            expect(_works(client, secret.ticket), "a new ticket works")

    def _close_account(self, client: Client) -> None:
        if len(self._erasures) >= _PENDING_ERASURES_MAX:
            return
        subject = self._choose_subject(client)
        if self._random.randrange(2):
            # The erasure may then find nothing in the cluster, while the backup has documents.
            for key in self._keys[subject]:
                last = self.ledger.writes[key][-1]
                if last.value and last.acknowledged_s < inf:
                    self._remove(client, key, last.value)
        self._erasures[subject], self._next_poll_s = "", 0.0

    def _poll_erasures(self, client: Client) -> None:
        """Repeat each erasure until it is backed up, also across a loss."""
        if time.monotonic() < self._next_poll_s:
            return
        for subject, erasure_id in [*self._erasures.items()]:
            if not erasure_id:
                with self._writing(self._keys[subject]):
                    erasure = client.erase_subject(subject, record_missing=True)
                self._erasures[subject] = erasure.id
            else:
                try:
                    erasure = client.get_erasure(erasure_id)
                except NoSuchErasure:
                    self._erasures[subject] = ""
                    continue
            if erasure.backed_up:
                self.ledger.backed_up_subjects.add(subject)
                del self._erasures[subject], self._keys[subject]
        self._next_poll_s = time.monotonic() + _POLL_S


def _value_of(content: str, document: Document | CreatedDocument) -> Value:
    expires_s = document.delete_at.timestamp() if document.delete_at else inf
    return Value(content, document.id, expires_s)


def _works(client: Client, ticket: str) -> bool:
    try:
        client.secrets.take(ticket, purpose=_PURPOSE)
    except NotFound, Deleted:
        return False
    return True
