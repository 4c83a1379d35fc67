"""User accounts: unique names, login codes, personal records, "my data" and "delete my account".

The token needs the scopes create, read, delete and read-subjects.
"""

import secrets
from collections.abc import Callable, MutableMapping
from contextlib import suppress

import stele


class Accounts:
    def __init__(self, store: stele.Client, deletions: MutableMapping[str, str]) -> None:
        self.store = store
        #: The id of the erasure, by user who is being deleted. Keep it in your own database, so
        #: that it outlasts a restart of the application and a restore of the cluster.
        self.deletions = deletions

    def sign_up(self, name: str) -> str | None:
        """Return a new user's id, or None if the name is taken."""
        # A returning person gets a new id, so that no earlier erasure concerns them.
        user = secrets.token_hex(16)
        key = f"name/{name}"
        try:
            # Unlike a create, a put has one winner in all regions, so it needs them all.
            # The content is unique, so a repeat succeeds only if this call has the name.
            until_known(lambda: self.store.put(user, key=key, subjects=[user], reuse_deleted=True))
        except stele.ObjectConflict:
            return None
        return user

    def new_code(self, user: str) -> tuple[str, str]:
        """Return the ticket for the user's browser, and the code to send them."""
        code = f"{secrets.randbelow(10**8):08}"
        content = f"{code} {user}"
        made = self.store.secrets.create(content, purpose="login", ttl_seconds=300, subjects=[user])
        return made.ticket, code

    def log_in(self, ticket: str, code: str) -> str | None:
        """Return the user, or None. Any guess uses the code up, so it allows only one login."""
        try:
            expected, user = self.store.secrets.take(ticket, purpose="login").data.split(b" ", 1)
        except stele.InvalidTicket, stele.Deleted, stele.TakeOutcomeUnknown:
            return None
        is_right = secrets.compare_digest(expected, code.encode(errors="replace"))
        return user.decode() if is_right and user.decode() not in self.deletions else None

    def save(self, user: str, title: str, text: str) -> bool:
        """Store a personal record. Returns False if the title already has another text."""
        if user in self.deletions:
            raise PermissionError("this account is being deleted")
        try:
            self.store.create(text, key=f"record/{user}/{title}", subjects=[user])
        except stele.KeyReused:
            return False
        return True

    def my_data(self, user: str) -> tuple[dict[str, str], bool]:
        """Return the user's data, and whether it is certainly all."""
        found = self.store.get_subject_documents(user)
        data = {document.key: document.content for document in found.documents if document.key}
        return data, found.complete

    def delete_account(self, user: str) -> None:
        """Only record the deletion, because an erasure waits for every node that is down."""
        self.deletions.setdefault(user, "")

    def finish_deletions(self) -> None:
        """Run this every few seconds. If it raises an error, the next run continues.

        A user stays in ``deletions`` until no restore can bring their data back.
        """
        for user, erasure_id in list(self.deletions.items()):
            erasure = None
            if erasure_id:
                with suppress(stele.NoSuchErasure):  # the cluster was restored in the meantime
                    erasure = self.store.get_erasure(erasure_id)
            # Even if the cluster has no document of the user, the backup may still have one.
            erasure = erasure or self.store.erase_subject(user)
            # ``backed_up`` is None if no backup follows the cluster.
            if erasure.unreadable and erasure.backed_up is not False:
                del self.deletions[user]
            else:
                self.deletions[user] = erasure.id


def until_known[T](call: Callable[[], T], attempts: int = 4) -> T:
    """Repeat a call whose outcome is unknown. The client leaves this decision to its caller."""
    for _ in range(attempts - 1):
        try:
            return call()
        except stele.SteleError as error:
            if error.outcome != "unknown":
                raise
    return call()
