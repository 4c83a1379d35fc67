"""Documents to export from a backup, and a cluster to load the export into."""

import json
from collections import defaultdict

from cluster.loading import sending
from docservice.client import Client, Deleted, NotFound
from docservice.standin import server as standin
from kvnode.model.attributes import StoredAttributes, encode_attributes
from kvnode.model.record import FINGERPRINT_BYTES
from kvnode.topology.ids import (
    derive_tenant_id_xor_mask,
    format_document_id,
    id_from_idempotency_key,
    uuid7,
    xor_id_with_tenant_mask,
)
from kvnode.views.backup import BackupLine
from tests.support.commands import stele

CLUSTER_ID, SECRET_ID = "5e" * 16, "old secret"
HOUR_MS = 3_600_000


def line(content, key=None, tenant="", *, records=("key", "tenant"), expires_at_ms=0):
    """A document's backup line, whose attributes hold only the fields in ``records``."""
    document_id = (
        uuid7(1, content.encode().ljust(10)[:10])
        if key is None
        else id_from_idempotency_key(bytes.fromhex(CLUSTER_ID), tenant, key)
    )
    stored_id = xor_id_with_tenant_mask(document_id, derive_tenant_id_xor_mask(b"secret", tenant))
    names = {
        name: value for name, value in {"key": key, "tenant": tenant}.items() if name in records
    }
    return BackupLine(
        format_document_id(stored_id),
        content,
        max(1, expires_at_ms - 2 * HOUR_MS),
        expires_at_ms,
        fingerprint="" if key is None else "01" * FINGERPRINT_BYTES,
        attributes=encode_attributes(StoredAttributes(**names)),
    )


class Target:
    """A cluster to load into. Each tenant has a server of its own, which its token selects."""

    def __init__(self, capsys, servers):
        self._capsys = capsys
        self.secure = True
        self.urls = defaultdict(lambda: servers.enter_context(standin.server()))

    def find_usable_nodes(self, _, tenant, __):
        return ["http://127.0.0.1"], {"token": tenant} if self.secure else {}

    def create_clients(self, _, options):
        return [sending.stele.AsyncClient(self.urls[options.get("token", "")], session=False)]

    def load(self, *arguments, exit_code=0):
        options = ("--max-bytes", "2048", "-o", "json", *map(str, arguments))
        out, err = stele(self._capsys, "load", *options, exit_code=exit_code)
        return json.loads(out) if out else " ".join(err.split())

    def get(self, key, tenant=""):
        with Client(self.urls[tenant], session=False) as client:
            try:
                return client.get(key=key)
            except NotFound, Deleted:
                return None

    def content(self, key, tenant=""):
        return getattr(self.get(key, tenant), "content", None)

    def create(self, *documents):
        with Client(self.urls[""], session=False) as client:
            return client.create_many(documents)


def write_lines(path, *records):
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path
