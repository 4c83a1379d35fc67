"""An application erases a subject in a secure cluster, where two tenants use the same subjects."""

from contextlib import closing

import pytest
import stele

from kvnode.model.subjects import SubjectHasher
from kvnode.security.tokens import Scope
from scripts.stage.cluster import wait_until
from scripts.stage.search import search, traces_of
from tests.cluster.hosts import PLACES, Hosts, start_document_service

pytestmark = [pytest.mark.cluster, pytest.mark.long]

SUBJECT = "a-revealing-subject"
CONTENTS = {tenant: f"a secret of the {tenant}".encode() for tenant in ("shop", "bank")}


def test_erasure_is_complete_only_once_no_node_has_the_tenants_documents(tmp_path):
    with closing(Hosts(tmp_path, "[lifecycle]\nerasure_deadline_s = 5\n")) as hosts:
        for name in PLACES:
            hosts.start(name)
        hosts.wait_ready()
        service, node = f"https://127.0.0.1:{start_document_service(hosts)}", hosts.nodes[0]

        def client(tenant, url=f"https://{node.host}:{node.http_port}"):
            token = hosts.token(*Scope, tenant=tenant)
            return stele.Client(url, token=token, ca=hosts.trust, deadline_s=60)

        shop, bank = client("shop", service), client("bank")
        put = ("put", "--key", "k", "--subject", SUBJECT, "--consistency", "all", "--tenant")
        hosts.stele(*put, "bank", content=CONTENTS["bank"])
        with pytest.raises(stele.NotFound):
            shop.erase_subject(SUBJECT, record_missing=False)
        shop.create(CONTENTS["shop"], key="k", subjects=[SUBJECT], how=stele.How("all"))
        secret, cluster_id = bytes.fromhex(hosts.signing.secret), bytes.fromhex(node.cluster_id)
        subject_hash = SubjectHasher(secret, cluster_id, "shop").hash(SUBJECT)
        traces = traces_of(CONTENTS["shop"]) | {"hash": subject_hash}
        found = search(hosts.disk("a3"), traces, [hosts.prod])
        assert {"content", "hash"} <= {name for _, name in found}

        hosts.running["a3"].kill()
        hosts.running["a3"].wait()
        erasure = shop.erase_subject(SUBJECT)
        assert (erasure.documents, erasure.nodes, erasure.nodes_pending_drop) == (1, 3, 1)
        assert (erasure.unreadable, erasure.complete) == (False, False)
        with pytest.raises(stele.Deleted):
            shop.get(key="k")
        with pytest.raises(stele.NoSuchErasure):
            bank.get_erasure(erasure.id)

        hosts.start("a3")
        wait_until(lambda: shop.get_erasure(erasure.id).complete)
        traces |= {"subject": SUBJECT.encode(), "hash in hex": subject_hash.hex().encode()}
        assert search(tmp_path, traces) == []
        again = client("shop").erase_subject(SUBJECT)
        assert (again.id != erasure.id, again.documents, again.remaining) == (True, 0, 0)
        assert bank.get(key="k").data == CONTENTS["bank"]
        assert bank.erase_subject(SUBJECT).documents == 1
