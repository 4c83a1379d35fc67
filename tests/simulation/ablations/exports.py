"""Ablations of the safeguards that keep a document's name and expiry time in an export."""

from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from cluster.backup.format.origin import Origin
from docservice.http.handlers import bulk_groups
from docservice.operations import creates
from tests.simulation.ablations import instead
from tests.simulation.copying import paths


def exported_and_loaded():
    copies = paths.Copies()
    with TemporaryDirectory() as directory:
        paths.export_and_load(copies, Path(directory))
    before, after = (
        {kind: seen[kind]["by key"] for kind in ("object", "tenant-key", "ttl-key")}
        for seen in (copies.before, copies.after)
    )
    assert not after["tenant-key"]["visible to other tenants"], "a tenant's document is exposed"
    assert after["object"]["http status"] == 200, "a key is lost"
    assert after["ttl-key"]["delete_at"] == before["ttl-key"]["delete_at"], "a TTL is extended"


@instead(Origin, "tenant_of", "a tenant's document is exposed", exported_and_loaded)
def export_names_no_tenant(*_):
    return ""


@instead(creates, "prepare_document", "a key is lost", exported_and_loaded)
def document_does_not_record_its_key(original, new, entropy, tenant):
    return replace(original(replace(new, key=None), entropy, tenant), key=new.key)


@instead(bulk_groups, "to_new_document", "a TTL is extended", exported_and_loaded)
def bulk_create_ignores_the_expiry_time(original, *arguments):
    return replace(original(*arguments), expires_at_ms=0)
