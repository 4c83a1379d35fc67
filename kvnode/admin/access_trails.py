"""What the access log records of the requests to the operations port.

Every request gets a line, unless its route is listed as unlogged and its operator was accepted. A
new route is therefore logged under its method and path. ``NOTERS`` adds the documents and subjects
of the routes that read or change them.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final

import msgspec

from kvnode.access_log import Access, AccessLog, Actor, Trail
from kvnode.errors import CorruptRecord, MalformedAdminRequest
from kvnode.model.access_hashes import AccessHasher
from kvnode.model.attributes import decode_attributes, subjects_in
from kvnode.model.erasure_receipt import read_claim
from kvnode.security.identity import VALID_NAME_HELP_TEXT, is_valid_name
from kvnode.topology.ids import parse_document_id
from kvnode.views import routes
from kvnode.views.access_log import ERASE_SUBJECT, ERASE_TENANT, OK, AccessHash, AccessHashRequest
from kvnode.views.backup import BackupRow
from kvnode.views.erasure import DocumentSelector
from kvnode.views.routes import AdminRoute

#: The paths whose GET is not logged. They return no content, and monitoring polls them.
UNLOGGED_PATHS: Final = frozenset(
    (
        *("/", "/livez", "/version", "/metrics", "/ui", "/ui/live", "/ui/sign-in", "/ui/{file}"),
        "/ui/traces/{trace}",
        *(
            route.path
            for route in (
                *(routes.READINESS, routes.SNAPSHOT, routes.CLUSTER, routes.STATUS, routes.MEMBERS),
                *(routes.RING, routes.HINTS, routes.LIFECYCLE, routes.QUARANTINE, routes.CONFLICTS),
                *(routes.EVENTS, routes.TRACES, routes.TRACE, routes.JOBS, routes.JOB),
                *(routes.SETTINGS, routes.CLOCK, routes.UPGRADE, routes.BACKUP_INFO),
                *(routes.FORMER_DISKS, routes.LAYOUT, routes.REGIONS, routes.TOKENS),
                *(routes.CREDENTIALS, routes.ACCESS_LOG, routes.FOLLOWED_BACKUP),
            )
        ),
    )
)
#: A follower sends these every few seconds. They are logged only if they fail or return content.
_FOLLOWER_PATHS: Final = frozenset(
    route.path
    for route in (
        *(routes.BACKUP_QUERY, routes.FOLLOWER_MARK),
        *(routes.FOLLOWER_RESERVE, routes.FOLLOWER_CONFIRM),
    )
)
#: The outcome of a request by its status, in the codes of the document API where they apply.
_OUTCOME_BY_STATUS: Final = {
    400: "invalid-request",
    401: "unauthorized",
    403: "forbidden",
    404: "not-found",
    409: "rejected",
    429: "too-many-tokens",
    500: "internal",
    503: "unavailable",
}
_OUTCOME_BY_RECOVERY_RESULT: Final = {
    "key_reused": "rejected",
    "gone": "not-found",
    "failed": "unavailable",
}
_REJECTING_STATUSES: Final = (401, 403, 429)
_DRY_RUN: Final = "dry-run"


class _Page(msgspec.Struct):
    """The records in any response to a backup's request."""

    rows: list[BackupRow] = []


class _Attributes(msgspec.Struct):
    """The parts of a backup line that the log needs."""

    content: msgspec.Raw = msgspec.Raw()
    attributes: bytes = b""


_decode_page: Final = msgspec.msgpack.Decoder(_Page).decode
_decode_line: Final = msgspec.json.Decoder(_Attributes).decode


class AdminCall(msgspec.Struct):
    """A request that its handler has finished. Its methods note the request on ``trail``."""

    hasher: AccessHasher
    trail: Trail
    #: The arguments of the route's handler.
    arguments: Sequence[Any]
    #: The handler's result, or None if it has failed.
    result: Any

    def note_id_in_path(self) -> None:
        first, *others = self.arguments
        self.trail.tenant, document_id = (
            (first, others[0]) if isinstance(first, str) else ("", first)
        )
        self.trail.add(document_id)

    def note_recovery(self) -> None:
        self.note_id_in_path()
        if self.result is not None:
            copy_id = parse_document_id(self.result.id) or b""
            self.trail.accesses.append(Access(copy_id, operation="create"))

    def note_recoveries(self) -> None:
        is_dry_run = self.arguments[0].dry_run
        for report in () if self.result is None else self.result.documents:
            outcome = _DRY_RUN if is_dry_run else _OUTCOME_BY_RECOVERY_RESULT.get(report.result, "")
            self._add_selected(DocumentSelector(report.id, None, report.tenant), outcome)
            if report.result == "recovered":
                new_id = parse_document_id(report.new_id) or b""
                self.trail.accesses.append(Access(new_id, None, "", "create", report.tenant))
            for copy_id in () if is_dry_run else report.erased_copies or ():
                erased_id = parse_document_id(copy_id) or b""
                self.trail.accesses.append(Access(erased_id, None, "", "erase", report.tenant))

    def note_lookup(self) -> None:
        self._add_selected(self.arguments[0])

    def note_erasure(self) -> None:
        request = self.arguments[0]
        if request.erased_at_ms is not None:
            self.trail.operation = "erasure-status"
        self._add_selected(request)
        if self.result is not None:
            self._add_copies(self.result)

    def note_erasure_of_set(self) -> None:
        request = self.arguments[0]
        if self.result is None:
            for selector in request.documents:
                self._add_selected(selector)
            return
        for selector, report in zip(request.documents, self.result.documents, strict=True):
            outcome = {None: "rejected", "not_found": "not-found"}.get(report.result, "")
            self._add_selected(selector, _DRY_RUN if request.dry_run else outcome)
            if not request.dry_run:
                self._add_copies(report)

    def note_erasure_of_subject(self) -> None:
        request = self.arguments[0]
        self._add_order(
            request.tenant, self.hasher.stored_hash_of_subject(request.tenant, request.subject)
        )

    def note_erasure_of_tenant(self) -> None:
        self._add_order(self.arguments[0].tenant, None)

    def note_replay(self) -> None:
        # A receipt does not reveal its subject's hash, and only an accepted one proves its tenant.
        if self.result is not None:
            self._add_order(read_claim(self.arguments[0].receipt).tenant, None)

    def note_backup_page(self) -> None:
        for row in () if self.result is None else _decode_page(self.result).rows:
            if row.json_line and (line := _decode_line(row.json_line)).content:
                self._add_stored(row.id, line.attributes)

    def note_restore(self) -> None:
        # The result only counts the documents that have failed.
        outcome = "partly-applied" if self.result is not None and self.result.failed else ""
        for line in self.arguments[0].lines:
            if (stored_id := parse_document_id(line.id)) is None:
                continue
            if line.content is None:
                self.trail.accesses.append(Access(stored_id, None, outcome, "restore-delete"))
            else:
                self._add_stored(stored_id, line.attributes, outcome)

    def _add_selected(self, selector: DocumentSelector, outcome: str = "") -> None:
        document_id = _selected_id(self.hasher, selector.tenant, selector.id, selector.key)
        self.trail.accesses.append(Access(document_id, outcome=outcome, tenant=selector.tenant))

    def _add_copies(self, report: Any) -> None:  # noqa: ANN401 (either kind of report)
        for copy_id in report.recovered_copies:
            self._add_selected(DocumentSelector(copy_id, None, report.tenant))

    def _add_order(self, tenant: str, subject_hash: bytes | None) -> None:
        outcome = ""
        if self.result is not None and self.arguments[0].dry_run:
            outcome = _DRY_RUN
        elif self.result is not None and self.result.erasure is None:
            outcome = "not-found"
        subjects = None if subject_hash is None else (subject_hash,)
        self.trail.accesses.append(Access(b"", subjects, outcome, tenant=tenant))

    def _add_stored(self, stored_id: bytes, attributes: bytes, outcome: str = "") -> None:
        tenant = ""
        # The document's hash is the same without its tenant.
        with suppress(CorruptRecord):
            tenant = decode_attributes(attributes).tenant or ""
        document_id = self.hasher.switch_id_mask(tenant, stored_id)
        access = Access(document_id, subjects_in(attributes), outcome, tenant=tenant)
        self.trail.accesses.append(access)


#: For each route that reads or changes documents, its operation and the method that notes them.
NOTERS: Final[Mapping[AdminRoute[Any], tuple[str, Callable[[AdminCall], None]]]] = {
    routes.OWNERS: ("inspect", AdminCall.note_id_in_path),
    routes.TENANT_OWNERS: ("inspect", AdminCall.note_id_in_path),
    routes.LOOKUP: ("inspect", AdminCall.note_lookup),
    routes.RECOVER: ("recover", AdminCall.note_recovery),
    routes.TENANT_RECOVER: ("recover", AdminCall.note_recovery),
    routes.RECOVERIES: ("recover", AdminCall.note_recoveries),
    routes.ERASE: ("erase", AdminCall.note_erasure),
    routes.ERASE_DOCUMENTS: ("erase", AdminCall.note_erasure_of_set),
    routes.ERASE_SUBJECT: (ERASE_SUBJECT, AdminCall.note_erasure_of_subject),
    routes.REPLAY_ERASURE: ("replay-erasure", AdminCall.note_replay),
    routes.ERASE_TENANT: (ERASE_TENANT, AdminCall.note_erasure_of_tenant),
    routes.BACKUP_QUERY: ("backup", AdminCall.note_backup_page),
    routes.RESTORE: ("restore", AdminCall.note_restore),
}


class LoggedAdminRequest(msgspec.Struct):
    """One request to the operations port, until it is written to the access log."""

    log: AccessLog
    actor: Actor
    trail: Trail
    #: Whether the document API has logged this request, which the console has passed on to it.
    is_relayed: bool = False

    def note(self, route: AdminRoute[Any], arguments: Sequence[object], result: object) -> None:
        """Note the request's documents. ``result`` is None if its handler has failed."""
        if route in NOTERS:
            self.trail.operation, note = NOTERS[route]
            note(AdminCall(self.log.hasher, self.trail, arguments, result))

    def write(self, method: str, path: str, status: int) -> None:
        """Write the finished request, unless it is unlogged.

        Args:
            path: The pattern of the request's route, or "" if it has none.
        """
        is_unlogged = not path or (method in ("GET", "HEAD") and path in UNLOGGED_PATHS)
        if self.is_relayed or (is_unlogged and status not in _REJECTING_STATUSES):
            return
        if path in _FOLLOWER_PATHS and status == HTTPStatus.OK and not self.trail.accesses:
            return
        self.trail.operation = self.trail.operation or (f"{method} {path}" if path else "other")
        outcome = (
            OK if status < HTTPStatus.BAD_REQUEST else _OUTCOME_BY_STATUS.get(status, "rejected")
        )
        self.log.write(self.actor, self.trail, outcome)


def hash_for_search(hasher: AccessHasher, request: AccessHashRequest) -> AccessHash:
    """Return the hash of a document or a subject in the log. Raises MalformedAdminRequest."""
    tenant = request.tenant
    if [request.id, request.key, request.subject].count(None) != 2:
        raise MalformedAdminRequest("specify exactly one of an id, a key and a subject")
    if tenant and not is_valid_name(tenant):
        raise MalformedAdminRequest(
            f"{tenant!r} is not a valid tenant name; {VALID_NAME_HELP_TEXT}"
        )
    if request.subject is not None:
        stored = hasher.stored_hash_of_subject(tenant, request.subject)
        return AccessHash(hasher.hash_subject(stored), hasher.key_id)
    if not (document_id := _selected_id(hasher, tenant, request.id, request.key)):
        raise MalformedAdminRequest(f"{request.id!r} is not a document id; use a UUID with hyphens")
    return AccessHash(hasher.hash_document(tenant, document_id), hasher.key_id)


def _selected_id(hasher: AccessHasher, tenant: str, id_text: str | None, key: str | None) -> bytes:
    """Return the id that a request names, or no bytes if it is invalid."""
    if key is not None and (not tenant or is_valid_name(tenant)):
        return hasher.id_of_key(tenant, key)
    return parse_document_id(id_text or "") or b""
