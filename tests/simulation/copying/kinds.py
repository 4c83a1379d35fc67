"""The kinds of documents, and an HTTP client that creates them and records what it can see."""

import asyncio
import json
from base64 import b64encode
from dataclasses import dataclass, field, replace
from random import Random

import aiohttp

from kvnode.security.tokens import Grant, Scope, TokenSigner
from tests.simulation import machine
from tests.simulation.ports import START_MS
from tests.simulation.support.connector import Connector

TENANTS = ("", "clinic", "shop")
_DAY_S = 86_400
#: Long enough for all kinds to be created and backed up.
_SHORT_TTL_S = 5
#: These headers describe the request or the node, not the document.
_VOLATILE_HEADERS = {
    *("date", "x-request-id", "traceparent", "stele-session", "stele-acks", "stele-region"),
    *("stele-routing", "stele-hedging"),
}


@dataclass(frozen=True)
class Kind:
    """A kind of document. If the document has a key, the key is the kind's name."""

    name: str
    #: How it is created: "id" (POST), "key" (POST with an idempotency key), "put" or "create-only".
    via: str
    content: bytes = b"some text"
    tenant: str = ""
    ttl_s: int | None = None
    attributes: dict = field(default_factory=dict)
    #: What happens to it before it is copied: "deleted", "erased", "taken" or "expired".
    end: str = ""
    #: Whether the key had an earlier document, which has expired.
    is_reused: bool = False
    subjects: tuple[str, ...] = ()

    @property
    def key(self):
        return None if self.via == "id" else self.name


_PNG = {"media_type": "image/png"}
KINDS = [
    Kind("id", "id"),
    Kind("idempotency-key", "key"),
    Kind("object", "put"),
    Kind("create-only", "create-only"),
    Kind("tenant-id", "id", tenant="clinic"),
    Kind("tenant-key", "put", tenant="clinic", attributes=_PNG),
    Kind("ttl-id", "id", ttl_s=_DAY_S),
    Kind("ttl-key", "key", ttl_s=_DAY_S, attributes=_PNG),
    Kind("binary", "put", b"\x00\xff\xfe"),
    Kind("large-binary", "put", Random(0).randbytes(300_000)),
    Kind("large-text", "key", '"é\n'.encode() * 75_000),
    Kind("empty", "id", b""),
    Kind("media-type-id", "id", attributes=_PNG),
    Kind("media-type-key", "key", attributes=_PNG),
    Kind("subjects", "id", subjects=("ann", "bob")),
    Kind("tenant-subject", "id", tenant="clinic", subjects=("ann",)),
    Kind("deleted-id", "id", end="deleted"),
    Kind("deleted-key", "put", attributes=_PNG, end="deleted"),
    Kind("erased", "key", end="erased"),
    Kind("taken", "put", end="taken"),
    Kind("expired", "key", ttl_s=_SHORT_TTL_S, end="expired"),
    Kind("reused", "put", is_reused=True),
    Kind("reused-deleted", "put", end="deleted", is_reused=True),
    Kind("reused-expired", "put", ttl_s=_SHORT_TTL_S, end="expired", is_reused=True),
]


def token(cluster, tenant):
    issued_s = START_MS // 1000 - 60
    grant = Grant("test", tenant, frozenset(Scope), issued_s, issued_s + _DAY_S)
    return TokenSigner(machine.SECRET, cluster.settings.cluster_id).sign(grant)


class Client:
    """Sends HTTP requests to one node. It has no session, so only the cluster knows the past."""

    def __init__(self, cluster, node):
        self._cluster = cluster
        self.url = f"http://{node}:{cluster.nodes[node].own.http_port}"

    async def create_predecessors(self):
        """Give each reused key its first document, and wait until that has expired."""
        for kind in KINDS:
            if kind.is_reused:
                created = await self.create(replace(kind, content=b"replaced", ttl_s=1))
                assert created["http status"] == 201, (kind.name, created)
        await asyncio.sleep(2)

    async def create(self, kind):
        if kind.via in ("id", "key"):
            fields = {
                "content": b64encode(kind.content).decode(),
                "encoding": "base64",
                "idempotency_key": kind.key,
                "ttl_seconds": kind.ttl_s,
                "attributes": kind.attributes or None,
                "subjects": kind.subjects or None,
            }
            body = {name: value for name, value in fields.items() if value is not None}
            return await self.call(kind.tenant, "POST", "/documents?w=quorum", json=body)
        headers = {
            "Content-Type": kind.attributes.get("media_type"),
            "Stele-TTL": kind.ttl_s and str(kind.ttl_s),
            "If-None-Match": "*" if kind.via == "create-only" else None,
        }
        return await self.call(
            kind.tenant,
            "PUT",
            f"/objects/{kind.key}",
            {name: value for name, value in headers.items() if value},
            data=kind.content,
            skip_auto_headers=["Content-Type"],
        )

    async def end(self, kind, document_id, how):
        """Delete, erase or take a document, or wait until it has expired."""
        if how == "expired":
            await asyncio.sleep(kind.ttl_s + 1)
            return
        method, suffix, status = {
            "deleted": ("DELETE", "?w=quorum", 204),
            "erased": ("DELETE", "?w=quorum&erase=true", 204),
            "taken": ("POST", "/take", 200),
        }[how]
        response = await self.call(kind.tenant, method, f"/documents/{document_id}{suffix}")
        assert response["http status"] == status, response

    async def observe(self, kind, document_id, new_id=None):
        """Return the responses to all requests that concern a document, by the request's name."""
        targets = {"by id": f"/documents/{document_id}"}
        if kind.key:
            targets |= {"by key": f"/documents?key={kind.key}", "object": f"/objects/{kind.key}"}
        if new_id:
            targets["by new id"] = f"/documents/{new_id}"
        seen = {}
        for name, target in targets.items():
            seen[name] = await self.call(kind.tenant, "GET", target)
            others = [tenant for tenant in TENANTS if tenant != kind.tenant]
            statuses = [
                (await self.call(tenant, "GET", target))["http status"] for tenant in others
            ]
            seen[name]["visible to other tenants"] = statuses != [404] * len(others)
        # This comes last, because it may create a document.
        if kind.key:
            # Unlike a POST, a PUT would reuse an expired key.
            via = "key" if kind.end == "expired" else kind.via
            seen["repeated create"] = await self.create(replace(kind, via=via))
        return seen

    async def call(self, tenant, method, target, headers=None, **options):
        """Return a response's status, headers and JSON fields as one dictionary."""
        headers = {"Authorization": f"Bearer {token(self._cluster, tenant)}", **(headers or {})}
        async with (
            aiohttp.ClientSession(connector=Connector()) as session,
            session.request(method, self.url + target, headers=headers, **options) as response,
        ):
            body = await response.read()
        seen = {"http status": response.status}
        if not response.ok:
            return seen | {"code": json.loads(body)["code"]}
        for name, value in response.headers.items():
            if name.lower() not in _VOLATILE_HEADERS:
                seen[name.lower()] = value
        is_json = response.content_type == "application/json"
        return seen | (json.loads(body) if is_json else {"body": body})
