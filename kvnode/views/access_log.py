"""A line of the access log (``kvnode.access_log``), and the admin API's types for a search."""

from typing import Final

import msgspec

#: The start of every line, by which it is found among other output.
LINE_PREFIX: Final = '{"event":"access",'
#: The outcome of an operation that has succeeded. All others are error codes.
OK: Final = "ok"
#: The operations that concern all documents of a subject or of a tenant.
ERASE_SUBJECT, ERASE_TENANT = "erase-subject", "erase-tenant"
#: The name of a standalone document service is this prefix and its port.
SERVICE_NAME_PREFIX: Final = "docservice-"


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
    #: The number of a node's run, on its start and stop lines. Logs of 0.6.0 lack it.
    incarnation: int = 0
    is_repeat: bool = msgspec.field(name="repeat", default=False)

    @property
    def key_id(self) -> str:
        return self.run.partition("-")[0]


class AccessLogState(msgspec.Struct, frozen=True):
    """Response to ``GET /admin/access-log``."""

    key_id: str
    #: The ``run`` of the process's lines. It is empty if the log is off.
    run: str = ""
    #: The number of the latest line.
    lines: int = 0
    #: The number of the latest line that could not be written, or 0.
    last_lost: int = 0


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
