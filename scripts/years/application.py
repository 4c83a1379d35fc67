"""A shop as the guide builds it: login codes, sessions, and accounts that come and go."""

import secrets
from collections import deque
from contextlib import suppress
from typing import Final

from docservice.client import Client, Deleted, NotFound
from scripts.stage.cluster import wait_until
from scripts.stage.expect import expect

_CODE_TTL_S: Final = 300
_SESSION_TTL_S: Final = 3600
_PURPOSE: Final = "login"
_ADDRESS_BYTES: Final = 100


class Shop:
    """Checks each response. Methods raise ClusterError or SteleError."""

    def __init__(self, client: Client) -> None:
        self.client = client
        #: The id and content of each user's address, oldest account first.
        self._users: deque[tuple[str, str, str]] = deque()
        self._deleted: list[tuple[str, str]] = []
        self._sessions: list[str] = []
        self._serial = 0

    def sign_up(self, count: int) -> None:
        for _ in range(count):
            self._serial += 1
            user, address = f"user-{self._serial}", secrets.token_hex(_ADDRESS_BYTES // 2)
            self._users.append((user, self.client.create(address, subjects=[user]).id, address))

    def log_in(self, count: int) -> None:
        """Send and use login codes, and start a session for each."""
        for _ in range(count):
            user, client = secrets.choice(self._users)[0], self.client
            code = client.secrets.create(user, purpose=_PURPOSE, ttl_seconds=_CODE_TTL_S)
            taken = client.secrets.take(code.ticket, purpose=_PURPOSE)
            expect(taken.content == user, "a login code names its user")
            key = f"session/{secrets.token_hex(32)}"
            client.create(user, key=key, ttl_seconds=_SESSION_TTL_S, subjects=[user])
            self._sessions.append(key)

    def log_out(self) -> None:
        """End half of the sessions. The others expire."""
        sessions, self._sessions = self._sessions, []
        for key in sessions[::2]:
            self.client.delete(key=key, if_match="*", erase=True)

    def delete_account(self) -> None:
        """Erase the oldest user, and repeat that until it is backed up."""
        user, document_id, _ = self._users.popleft()
        wait_until(lambda: self.client.erase_subject(user, record_missing=True).backed_up)
        self._deleted.append((user, document_id))

    def check_accounts(self, client: Client) -> None:
        """Check that a cluster has all present users, and none of the deleted ones."""
        for user, document_id, address in self._users:
            expect(client.get(document_id).content == address, f"{user} has an address")
        for user, document_id in self._deleted:
            with suppress(NotFound, Deleted):
                client.get(document_id)
                expect(False, f"{user} stays deleted")
