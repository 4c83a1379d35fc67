"""Checks the result of a request for a subject's documents against the nodes' disks.

Rules
-----
I60  Every returned document has the subject and the tenant, and is returned once. None is a secret.
I61  A *settled* document is returned if the result is complete and any owner has it, or if no
     partition is unsearched and a majority of a region's owners have it. It is settled if it was
     acknowledged before the request, the owners keep it from the first page to the last, and no
     delete, rival, erasure or TTL can have ended it by then.
"""

from collections import Counter
from math import inf

from kvnode.topology.ids import is_secret_id
from tests.simulation.checker.history import Kind, Violation


class SubjectRead:
    """One client's pass over all pages of a subject."""

    def __init__(self, cluster, via, tenant, subject):
        self._cluster, self._via = cluster, via
        self._tenant, self._subject = tenant, subject
        self._started_s = cluster.now_s()
        self._creates = {
            op.document_id: op
            for op in cluster.history
            if op.kind is Kind.CREATE and op.acknowledged and op.ttl_s is None
            if self._is_of_subject(op.content)
        }
        self._holders_before = {stored_id: self._holders(stored_id) for stored_id in self._creates}
        #: The returned documents by their stored ids.
        self.found = {}

    def returned(self, stored_id, create):
        if is_secret_id(stored_id):
            self._violated("I60", "one of its documents is a secret", stored_id)
        elif not self._is_of_subject(create.content.decode()):
            self._violated("I60", f"{create.content!r} is someone else's", stored_id)
        if stored_id in self.found:
            self._violated("I60", f"{create.content!r} is returned twice", stored_id)
        self.found[stored_id] = create

    def ended(self, last_page):
        cluster = self._cluster
        cluster.met["subject read completely"] += last_page.is_complete and bool(self.found)
        cluster.met["subject read incompletely"] += not last_page.is_complete
        if last_page.unsearched_partition_count:
            if last_page.is_complete:
                self._violated("I61", "it is complete with unsearched partitions", None)
            return
        for stored_id, op in self._creates.items():
            if stored_id in self.found or not self._is_settled(op):
                continue
            holders = self._holders(stored_id) & self._holders_before[stored_id]
            if last_page.is_complete and holders:
                self._violated("I61", f"the complete result lacks {op.content!r}", stored_id)
            elif self._is_majority(holders, stored_id):
                self._violated("I61", f"a majority has {op.content!r}, which it lacks", stored_id)

    def _is_of_subject(self, content):
        label = self._cluster.labels.by_content.get(content)
        return (
            label is not None and label.tenant == self._tenant and self._subject in label.subjects
        )

    def _is_settled(self, create):
        cluster, receipts = self._cluster, self._cluster.watch.receipts
        others = (op for op in cluster.history if op.document_id == create.document_id)
        if any(op.kind is not Kind.READ and op.content != create.content for op in others):
            return False
        # An operator's erasure of a set is not in the history yet, but its tombstone is on a disk.
        stored = (machine.stored(create.document_id) for machine in cluster.nodes.values())
        if any(record is not None and record.tombstone is not None for record in stored):
            return False
        return receipts is None or not receipts.may_erase(create.answer.stored_document)

    def _holders(self, stored_id):
        """Return the owners in active regions whose disk has the acknowledged document."""
        cluster, create = self._cluster, self._creates[stored_id].answer.stored_document
        away = cluster.watch.skipped_between(self._started_s, inf)
        return {
            owner
            for owner in cluster.owners(stored_id)
            if cluster.rings.region_of[owner] not in away
            and (record := cluster.nodes[owner].stored(stored_id)) is not None
            and record.create == create
        }

    def _is_majority(self, holders, stored_id):
        region_of = self._cluster.rings.region_of
        owners = Counter(region_of[owner] for owner in self._cluster.owners(stored_id))
        held = Counter(region_of[owner] for owner in holders)
        return any(2 * held[region] > count for region, count in owners.items())

    def _violated(self, invariant, what, stored_id):
        read = f"the read of {self._subject} of {self._tenant!r} via {self._via}"
        what = f"{read} from {self._started_s:.4f} s: {what}"
        violation = Violation(invariant, what, stored_id, self._cluster.now_s())
        self._cluster.watch.violations.append(violation)
