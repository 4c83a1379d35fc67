"""User accounts: unique names, login codes, personal records, "my data" and "delete my account".

The cluster needs ``documents.reuse_deleted_keys``, and the token the scopes create, read, delete
and read-subjects.
"""

import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

import stele

T = TypeVar("T")


class Accounts:
    def __init__(self, store: stele.Client) -> None:
        self.store = store

    def sign_up(self, name: str) -> str | None:
        """Return a new user's id, or None if the name is taken."""
        # A returning person gets a new id, so that no earlier erasure concerns them.
        user = secrets.token_hex(16)
        try:
            # The content is unique, so a repeat succeeds only if this call has the name.
            until_known(lambda: self.store.put(user, key=f"name/{name}", subjects=[user]))
        except stele.ObjectConflict:
            return None
        return user

    def new_code(self, user: str) -> str | None:
        """Replace the user's login code. Returns None if a concurrent call has set another."""

        def replace() -> str:
            code, key = f"{secrets.randbelow(10**8):08}", f"code/{user}"
            with suppress(stele.NotFound, stele.Deleted):
                self.store.take(key=key)
            self.store.put(code, key=key, ttl_seconds=300, subjects=[user], create_only=True)
            return code

        try:
            return until_known(replace)
        except stele.PreconditionFailed:
            return None

    def log_in(self, user: str, code: str) -> bool:
        """Check a code. Any attempt uses it up, so it allows one guess and one login."""
        try:
            return secrets.compare_digest(self.store.take(key=f"code/{user}").data, code.encode())
        except (stele.NotFound, stele.Deleted, stele.TakeOutcomeUnknown):
            return False

    def save(self, user: str, title: str, text: str) -> bool:
        """Store a personal record. Returns False if the title already has another text."""
        try:
            self.store.create(text, key=f"record/{user}/{title}", subjects=[user])
        except stele.KeyReused:
            return False
        return True

    def my_data(self, user: str) -> tuple[dict[str, str], bool]:
        """Return the user's data without the login code, and whether it is certainly all."""
        found = self.store.get_subject_documents(user)
        data = {document.key: document.content for document in found.documents if document.key}
        data.pop(f"code/{user}", None)
        return data, found.complete

    def delete_account(self, user: str) -> str | None:
        """Erase the user's data. Returns a receipt to keep, or None if there was nothing."""
        erasure = until_known(lambda: self.store.erase_subject(user, missing_ok=True))
        return erasure.receipt if erasure else None


def until_known(call: Callable[[], T], attempts: int = 4) -> T:
    """Repeat a call whose outcome is unknown. The client leaves this decision to its caller."""
    for _ in range(attempts - 1):
        try:
            return call()
        except stele.SteleError as error:
            if error.outcome != "unknown":
                raise
    return call()
