"""What operators can ask of a node and have it do, below ``/admin/``: ``routes`` has it all.

A node signs a token and forgets it. That there is one is in the access book
(``kvnode.replica.access``), like revocations, quotas and new addresses of nodes, so all nodes hear
it. Each change is an event in the log, without the token.

A document that was deleted by mistake is made anew while its content is still on disk:

1. The deletion stands, for clients have seen it, and no copy of the document may come back. So the
   content gets an id of its own, and the rest of the time to live.
2. That id follows from the old one, as if from an idempotency key that no client can use. So the
   same request may be repeated, and makes no second document.
"""

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from kvnode.admin import reports
from kvnode.admin.erasure import erase
from kvnode.admin.listener import Answer, Route, decoded
from kvnode.codec import decode
from kvnode.errors import KeyDeleted, Malformed, Refused, StoreError
from kvnode.record import FINGERPRINT_BYTES, Create, Record, Status
from kvnode.replica.access import Entry
from kvnode.security.identity import is_name
from kvnode.security.tokens import CLOCK_SKEW_S, TOKEN_LIFETIME_MAX_S, Grant, Scope
from kvnode.services.backup.lines import record_of
from kvnode.services.jobs import Job
from kvnode.store import WriteOptions, stored_in
from kvnode.topology.ids import DocumentId, format_document_id, uuid8_of_key
from kvnode.topology.settings import ClusterSettings, host_and_port
from kvnode.views.backup import AskRecords, Batch, Line, Rows
from kvnode.views.erasure import EraseRequest
from kvnode.views.layout import CommitRequest, Staged
from kvnode.views.nodes import (
    AccessView,
    Address,
    Issued,
    Quota,
    RecoveredView,
    RegionsView,
    Revoked,
    Token,
)

if TYPE_CHECKING:
    from kvnode.node import Node

#: Stands for the default tenant, whose name is empty. No tenant can be called so.
DEFAULT_TENANT: Final = "_default"
_DAY_S: Final = 86_400
_DAYS_MAX: Final = TOKEN_LIFETIME_MAX_S // _DAY_S
_RECOVERED_WITHIN_S: Final = 5.0
#: Keys of clients have no such character.
_RECOVERED_KEY: Final = "\0recovered "


def routes(node: "Node", in_file: ClusterSettings) -> Sequence[Route]:
    """All routes of a node. Some bounds ``in_file`` may since have been fitted to the machine."""
    background, changes = node.background, node.layout_changes

    def see(path: str, view: Callable[..., Answer], *, brief: bool = False) -> Route:
        return Route("GET", path, partial(view, node), takes_brief=brief)

    return [
        see("status", reports.status, brief=True),
        see("members", reports.members, brief=True),
        see("layout", reports.layout, brief=True),
        see("ring", reports.ring),
        see("regions", reports.regions),
        see("hints", reports.hints),
        see("lifecycle", reports.lifecycle),
        see("quarantine", reports.quarantine),
        see("conflicts", reports.conflicts),
        see("backup", reports.backup),
        Route("GET", "settings", lambda: {"tables": in_file.tables}),
        Route("GET", "owners/{document_id}", partial(reports.owners, node, "")),
        Route("GET", "tenants/{tenant}/owners/{document_id}", partial(reports.owners, node)),
        Route("POST", "recover/{document_id}", partial(recover, node, ""), bytes, True),
        Route(
            "POST", "tenants/{tenant}/recover/{document_id}", partial(recover, node), bytes, True
        ),
        Route("POST", "erase", partial(erase, node), EraseRequest, True),
        Route("POST", "backup", background.reading.answer, bytes),
        Route("POST", "restore", background.restoring.answer, Batch),
        Route("POST", "repair", background.antientropy.repair_now),
        Route("POST", "trust", background.ledger.trust),
        Route("GET", "upgrade", node.upgrade.view),
        Route("POST", "upgrade/finalize", node.upgrade.finalize),
        Route("GET", "clock", node.clocks.view),
        Route("POST", "clock/confirm", node.clocks.confirm),
        Route("POST", "nodes/{node}/drain", partial(drain, node)),
        Route("DELETE", "nodes/{node}/drain", partial(drain, node, back=True)),
        Route("POST", "nodes/{node}/leave", changes.leave),
        Route("POST", "nodes/{node}/replace", changes.replace),
        Route("POST", "layout/stage", changes.stage, Staged),
        Route("POST", "layout/plan", changes.plan),
        Route("POST", "layout/commit", changes.commit, CommitRequest),
        Route("POST", "layout/revert", changes.revert),
        Route("POST", "gone/{region}", partial(speak_of_region, node, gone=True)),
        Route("POST", "back/{region}", partial(speak_of_region, node, gone=False)),
        *access_routes(node),
    ]


def drain(node: "Node", name: str, *, back: bool = False) -> Job | None:
    """Take this node out of service, or ``back`` into it. Raises Refused.

    That is if ``name`` is another one, or if it stops.
    """
    if name == node.own.id:
        draining = node.background.draining
        if not back:
            return draining.begin()
        draining.end()
        return None
    members = (one for layout in node.rings.layouts.values() for one in layout.members)
    known = {one.id: one for one in (*members, *node.settings.node)}
    if name not in known:
        raise Refused(f"there is no node {name!r}; there are {', '.join(known)}")
    other = node.access.placed(known[name])
    url = f"http{'s' if node.certificates else ''}://{host_and_port(other.host, other.ops_port)}"
    raise Refused(f"this is {node.own.id}; {name} is told at {url}/admin/nodes/{name}/drain")


async def speak_of_region(node: "Node", region: str, *, gone: bool) -> RegionsView:
    """Record that a region was given up or taken back (``kvnode.services.regions.links``).

    Returns the state of all regions, once the change is on disk. Raises Refused if this node may
    not be the one to record it.
    """
    node.region_links.say(region, gone=gone)
    await node.replica.durable()
    return reports.regions(node)


# Documents that were deleted by mistake


class _Recovery(msgspec.Struct):
    #: Who asks, as far as the command knows. What the listener knows of an operator counts more.
    by: str = ""


async def recover(
    node: "Node", tenant: str, document_id: DocumentId, body: bytes, operator: str
) -> RecoveredView:
    """Create a document with the content of a deleted one. Raises Malformed, Refused.

    Both ids are the tenant's. ``operator`` is who asks, if the cluster is secure.
    """
    asked = decoded(body or b"{}", _Recovery)
    now_ms, text = node.clock.wall_ms(), format_document_id(document_id)
    lost = await _content_of(node, node.stored_id(document_id, tenant), text, now_ms)
    cluster_id = bytes.fromhex(node.settings.cluster_id)
    new_id = uuid8_of_key(cluster_id, tenant, f"{_RECOVERED_KEY}{text}")
    new = format_document_id(new_id)
    # The fingerprint is needed only to cover attributes.
    fingerprint = lost.fingerprint if lost.attributes else bytes(FINGERPRINT_BYTES)
    found = msgspec.structs.replace(lost, created_at_ms=now_ms, fingerprint=fingerprint)
    options = WriteOptions(node.coordinator.copies // 2 + 1, sloppy=False, keyed=True)
    deadline_s = node.clock.monotonic_s() + _RECOVERED_WITHIN_S
    try:
        records = [(node.stored_id(new_id, tenant), Record(found))]
        stored_in(await node.coordinator.create(records, options, deadline_s))
    except KeyDeleted as error:
        raise Refused(f"{text} was made a new document before, {new}, and that is gone") from error
    except StoreError as error:
        raise Refused(f"the content is there, and could not be stored anew: {error}") from error
    whose = {"tenant": tenant} if tenant else {}
    by = operator or asked.by
    node.log.info("document.recovered", document=new, deleted=text, by=by, **whose)
    return RecoveredView(id=new, deleted=text)


async def _content_of(node: "Node", stored_id: DocumentId, text: str, now_ms: int) -> Create:
    """The create of a deleted document, from any owner that has it. Raises Refused."""
    rows = await node.background.reading.ask(AskRecords([stored_id]))
    assert isinstance(rows, Rows)
    if not rows.rows:
        why = "was never there, or its deletion has been forgotten" if rows.absent else "is unknown"
        raise Refused(f"{text} {why}: no owner that answers has anything of it")
    record = decode(*record_of(msgspec.json.decode(rows.rows[0].line, type=Line)))
    if record.tombstone is not None and record.tombstone.erased:
        raise Refused(f"{text} can't be recovered: its content was erased")
    if record.create is None:
        raise Refused(f"{text} was deleted, and no owner that answers has its content")
    if record.tombstone is None and record.status(now_ms) is Status.ACTIVE:
        raise Refused(f"{text} is not deleted")
    if Record(record.create).status(now_ms) is not Status.ACTIVE:
        raise Refused(f"the time to live of {text} has passed")
    ends_ms = node.replica.lifecycle.content_ends_ms(record)
    if ends_ms is not None and ends_ms <= now_ms and node.replica.format.allows_v2:
        raise Refused(f"{text} can't be recovered: its recovery window has passed")
    return record.create


# Tokens, tenants, addresses and certificates


class _Wanted(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /admin/tokens``."""

    name: str
    allow: frozenset[Scope]
    tenant: str = ""
    days: float = 90


class _Bounds(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /admin/tenants/NAME``; 0 means that there is no bound."""

    requests_per_s: Annotated[float, msgspec.Meta(ge=0)] = 0
    bytes_per_s: Annotated[float, msgspec.Meta(ge=0)] = 0


class _Renewed(msgspec.Struct):
    """What ``POST /admin/certificate`` takes; both as PEM."""

    certificate: str
    key: str


def access_routes(node: "Node") -> Sequence[Route]:
    of_secure = [Route("POST", "certificate", partial(renew, node), _Renewed)]
    return [
        *(of_secure if node.certificates else []),
        Route("POST", "tokens", partial(issue, node), _Wanted),
        Route("GET", "tokens", partial(shown, node)),
        Route("DELETE", "tokens/{name}", partial(revoke, node)),
        Route("POST", "tenants/{name}", partial(set_quota, node), _Bounds),
        Route("POST", "nodes/{node}/address", partial(set_address, node), Address),
        Route("POST", "access", partial(take_over, node), list[Entry]),
    ]


def _check_secure(node: "Node") -> None:
    if not node.settings.secure:
        raise Refused(
            "this cluster asks nobody for a token: it serves everybody who can reach it; "
            "`stele cluster new` makes a secure one"
        )


def renew(node: "Node", renewed: _Renewed) -> dict[str, Any]:
    """Use a newer certificate from now on, and keep it. Returns when each certificate ends.

    Raises Malformed if it can't be used, and Refused if it can't be kept.
    """
    assert node.certificates is not None
    try:
        node.certificates.renew(renewed.certificate, renewed.key)
    except ValueError as error:
        raise Malformed(f"nothing was changed: {error}") from error
    except OSError as error:
        raise Refused(f"nothing was changed, for the file can't be written: {error}") from error
    return {"ends_s": node.certificates.expiry_times_s}


def issue(node: "Node", wanted: _Wanted) -> Token:
    """Sign a token. Raises Malformed, Refused."""
    _check_secure(node)
    now_s = node.access_news.now_s
    if not 0 < wanted.days <= _DAYS_MAX:
        raise Malformed(f"a token lives for up to {_DAYS_MAX} days, and not for {wanted.days:g}")
    issued_s, expires_s = (
        node.access.next_issue_time_s(wanted.name, now_s),
        now_s + wanted.days * _DAY_S,
    )
    if issued_s > now_s + CLOCK_SKEW_S:
        raise Refused(
            f"tokens of {wanted.name} were revoked by a clock that is ahead of this one; a new one "
            f"counts from {_time(issued_s)} on, so take another name or set the clocks"
        )
    grant = Grant(wanted.name, wanted.tenant, wanted.allow, issued_s, int(expires_s))
    try:
        token = node.signer.sign(grant)
    except ValueError as error:
        raise Malformed(str(error)) from error
    node.access_news.note_issued(grant)
    node.log.info(
        "token.issued",
        name=grant.name,
        tenant=grant.tenant,
        allow=sorted(grant.scopes),
        expires_at=_time(grant.expires_s),
    )
    return Token(token, grant.name, _time(grant.expires_s))


async def revoke(node: "Node", name: str) -> AccessView:
    """Make all tokens of a name void, once that is on disk. Raises Malformed, Refused."""
    _check_secure(node)
    try:
        node.access_news.revoke(name)
    except ValueError as error:
        raise Malformed(str(error)) from error
    return await _told(node, "token.revoked", name=name)


async def set_quota(node: "Node", tenant: str, bounds: _Bounds) -> AccessView:
    """Bound what a tenant may use on each node. Raises Malformed, Refused."""
    _check_secure(node)
    quota = Quota(**msgspec.structs.asdict(bounds))
    name = "" if tenant == DEFAULT_TENANT else tenant
    if name and not is_name(name):
        raise Malformed(f"{tenant!r} can't be the name of a tenant")
    node.access_news.set_quota(name, quota)
    return await _told(node, "tenant.quota", tenant=name, **msgspec.structs.asdict(quota))


async def set_address(node: "Node", moved: str, address: Address) -> AccessView:
    """Say where a node is from now on. Raises Malformed, Refused."""
    _check_secure(node)
    expected = [one.id for one in node.layout_changes.staged.add]
    if moved not in node.rings.region_of and moved not in expected:
        raise Refused(f"there is no node {moved!r}; there are {', '.join(node.rings.region_of)}")
    node.access_news.set_address(moved, address)
    return await _told(node, "node.moved", moved=moved, **msgspec.structs.asdict(address))


async def _told(node: "Node", event: str, **fields: object) -> AccessView:
    """The access book, once a change of it is on disk."""
    await node.replica.durable()
    node.log.info(event, **fields)
    return shown(node)


async def take_over(node: "Node", entries: list[Entry]) -> dict[str, int]:
    """Learn what a backup says of tokens and tenants, and tell how much was new. Raises Malformed.

    An insecure cluster learns it as well, for it may become a secure one.
    """
    try:
        news = node.access_news.take_over(entries)
    except (ValueError, TypeError) as error:
        raise Malformed(str(error)) from error
    await node.replica.durable()
    node.log.info("access.restored", news=news)
    return {"news": news}


def shown(node: "Node") -> AccessView:
    """What the access book of this node says. Raises Refused."""
    _check_secure(node)
    book = node.access
    return AccessView(
        [
            Issued(
                name,
                one.tenant,
                [scope for scope in Scope if scope in one.scopes],
                _time(one.issued_s),
                _time(one.expires_s),
            )
            for (name, _), one in sorted(book.issued.items())
            if one.issued_s > book.revoked.get(name, -1)
        ],
        [Revoked(name, _time(until_s)) for name, until_s in sorted(book.revoked.items())],
        {name or DEFAULT_TENANT: quota for name, quota in sorted(book.quotas.items())},
        dict(sorted(book.addresses.items())),
    )


def _time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
