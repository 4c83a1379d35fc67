"""A line of the access log (``kvnode.access_log``), and the request for the hashes in it."""

from typing import Final

import msgspec

#: The start of every line, by which it is found among other output.
LINE_PREFIX: Final = '{"event":"access",'
#: The outcome of an operation that has succeeded. All others are error codes.
OK: Final = "ok"
#: The operations that concern all documents of a subject or of a tenant.
ERASE_SUBJECT, ERASE_TENANT = "erase-subject", "erase-tenant"


class AccessLine(msgspec.Struct, frozen=True, gc=False):
    """The fields of a line. docs/access-log.md describes them."""

    timestamp: str
    node: str
    #: The id of the hashes' key, a hyphen, and a random id of one run of the process.
    run: str
    number: int = msgspec.field(name="n")
    operation: str = msgspec.field(name="op")
    outcome: str
    via: str = ""
    client: str = ""
    token: str = ""
    operator: str = ""
    tenant: str = ""
    document: str = ""
    #: None if the document's subjects were unknown.
    subjects: tuple[str, ...] | None = None

    @property
    def key_id(self) -> str:
        return self.run.partition("-")[0]


class AccessHashRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Body of ``POST /admin/access-log/hash``. It has exactly one of the last three fields."""

    tenant: str = ""
    id: str | None = None
    key: str | None = None
    subject: str | None = None


class AccessHash(msgspec.Struct, frozen=True):
    """Response to ``AccessHashRequest``."""

    hash: str
    key_id: str
