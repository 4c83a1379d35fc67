"""A scripted admin API for tests of ``stele erase``."""

import json
from uuid import UUID

from typer.testing import CliRunner

from cluster.__main__ import build_app
from cluster.errors import CommandError
from kvnode.topology.ids import format_document_id, id_from_idempotency_key
from kvnode.views.erasure import ErasedDocument, ErasedDocuments, ErasureStatus, NodeErasureReceipt
from kvnode.views.follower import FollowedBackupView

FAKE_CLUSTER_ID = "ab" * 16
NOW_MS = 1_800_000_000_000
IDS = [str(UUID(int=number)) for number in range(1201)]


def key_id(key):
    return format_document_id(id_from_idempotency_key(bytes.fromhex(FAKE_CLUSTER_ID), "", key))


class FakeCluster:
    """Has the documents in ``generations``. Node a2 goes through ``states``, one for each poll."""

    def __init__(self, directory):
        self.directory, self.now_s = directory, 0.0
        self.generations = dict.fromkeys(IDS) | {key_id("k"): 3}
        self.erased, self.pages, self.orders, self.polls = set(), [], [], []
        self.states, self.unwiped, self.unattributed = ["confirmed"], [], 0
        #: What the nodes know about a followed backup.
        self.fetch_followed_backups = lambda: [FollowedBackupView()]

    def sleep(self, seconds):
        self.now_s += seconds

    def erase_documents(self, request):
        documents = []
        for document in request.documents:
            name = document.id or key_id(document.key)
            found = "already_erased" if name in self.erased else "erased"
            result = found if name in self.generations else "not_found"
            documents.append(ErasedDocument(name, "", result, self.generations.get(name)))
        if not request.dry_run:
            self.pages.append(request)
            self.erased |= {document.id for document in documents}
        return ErasedDocuments("anna", NOW_MS, documents, 5000)

    def order_erasure(self, request):
        self.orders.append(request)
        status = self.status("0" * 32, "running")
        status.erased_at_ms = status.created_until_ms = NOW_MS + len(self.orders)
        return status

    def poll(self, request):
        self.polls.append(request)
        state = self.states.pop(0) if len(self.states) > 1 else self.states[0]
        if isinstance(state, BaseException):
            raise state
        return self.status(request.erasure, state)

    def status(self, erasure, state):
        nodes = [NodeErasureReceipt("a1", "a", "confirmed"), NodeErasureReceipt("a2", "a", state)]
        return ErasureStatus(
            FAKE_CLUSTER_ID, erasure, nodes, self.unwiped, None, "erased", 7, self.unattributed
        )

    def run(self, *arguments, stdin=None):
        words = ["erase", *map(str, arguments), "--var", str(self.directory)]
        done = CliRunner().invoke(build_app("erase"), words, input=stdin)
        if done.exception and not isinstance(done.exception, SystemExit | CommandError):
            raise done.exception
        return done

    def receipt(self, *arguments, stdin=None):
        done = self.run(*arguments, "-o", "json", stdin=stdin)
        receipt = json.loads(done.stdout)
        assert receipt["dry_run"] or (done.exit_code == 0) == receipt["complete"]
        return receipt

    def replay(self, *receipts):
        return self.receipt("--receipt", "-", stdin="\n".join(map(json.dumps, receipts)))
