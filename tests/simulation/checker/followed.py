"""Checks a followed backup after every change of its files, and the cluster that it restores.

The files are read as ``cluster/backup/FORMAT.md`` describes them, without the product's reader.

Rules
-----
I101  The backup is always readable: every file of the manifest is there, and has its checksum.
I102  Everything that was acknowledged before a reported followed time holds. A created document is
      live unless a request or its TTL has ended it, and a deleted or taken one is not.
I103  Once an erasure is reported as ``backed_up``, a restore stores none of its documents' content.
I104  A live document leaves the backup only if a request or its TTL has ended it.
I105  No file has the content of a secret.
I106  The number of layers is limited whenever the follower has finished its merges.
I107  After the faults, the followed time advances, every erasure is backed up, and a clean-up
      removes erased content from the files (``following.faults``).
I108  Beside a cluster that has lost the backup's documents, the follower changes no file, and no
      time is recorded (``following.recovery``).
"""

import hashlib
import json
from compression import zstd
from copy import copy
from math import inf
from typing import NamedTuple
from uuid import UUID

from cluster.backup.format import writing
from kvnode.model.record import Create, Tombstone
from kvnode.topology.ids import is_derived_from_key, is_secret_id
from tests.simulation.checker.generations import names
from tests.simulation.checker.history import Kind, Violation
from tests.simulation.invariants import BOUNDS

CHECKS = "follower: checks of the backup"
WRITES_CHECKED = "follower: writes before a followed time"
BACKED_UP = "follower: backed_up reports"
ERASED_DOCUMENTS = "follower: documents under backed_up"


class Copy(NamedTuple):
    """The content of a document, in a backup or in a restored cluster."""

    content: bytes
    created_at_ms: int
    #: When it expires, or when its tombstone may be purged; 0 for never.
    ends_at_ms: int
    is_deleted: bool

    @classmethod
    def of(cls, record):
        create, tombstone = record.create, record.tombstone
        ends_ms = filter(None, (create.expires_at_ms, tombstone and tombstone.purge_at_ms))
        return cls(create.content, create.created_at_ms, min(ends_ms, default=0), bool(tombstone))

    def is_of(self, create):
        return (self.content, self.created_at_ms) == (create.content, create.created_at_ms)


class BackupWatch:
    """Judges the backup in a target by the history of a cluster."""

    def __init__(self, cluster, target):
        self._cluster, self.target, self.now_s = cluster, target, cluster.now_s
        target.on_change = self._files_changed
        #: The true time before which all acknowledged writes must hold.
        self.followed_s = self._checked_s = -inf
        #: The regions that were declared gone during the update that has reported that time.
        self._gone_regions = []
        #: The newest content of each id in the backup.
        self.copies = {}
        #: The documents that must never be restored, each with its erasure.
        self._erased = {}
        #: When the cluster was lost. Its later requests explain nothing.
        self.lost_s = inf
        #: The tenant and hash of each subject that is erased after that loss.
        self.erased_later = []
        self._manifest, self._checksums, self._lines_by_file = None, {}, {}
        self._reported = set()
        #: Gets the names of the data files of each new manifest, in order.
        self.on_manifest = lambda _: None

    def after_loss(self, target):
        """Return a watch for a copy of the target, as if the cluster were lost right now."""
        watch = copy(self)
        watch.target, watch.lost_s, watch._erased = target, self.now_s(), dict(self._erased)
        target.on_change, watch.on_manifest = watch._files_changed, lambda _: None
        return watch

    # Reports ------------------------------------------------------------------------------

    def followed(self, until_s):
        """Check the report that the backup has all writes before a true time, now and later."""
        self.followed_s = max(self.followed_s, until_s)
        # The time advances again after a restore, but the writes of the last seconds stay lost.
        if self._checked_s < until_s < self.lost_s:
            before, self._checked_s = len(self._writes()), until_s
            self._gone_regions = self._cluster.watch.away_between(until_s, self.now_s())
            self._cluster.met[WRITES_CHECKED] += len(self._writes()) - before
            self.judge(self.copies, "the backup")

    def judge_followed_times(self, cluster):
        """Check that no node reports a later time than an update has been checked for."""
        for machine in cluster.alive():
            at_ms = machine.node and machine.node.followed_backup.report().complete_to_ms
            ahead_s = (at_ms - BOUNDS.start_ms) / 1000 - self.followed_s if at_ms else 0
            if ahead_s > BOUNDS.clock_error_s and not self._has_started_ahead(machine.own.id):
                self.violated("I102", f"the followed time of {machine.name} is {ahead_s} s ahead")

    def _has_started_ahead(self, name):
        """Grant the exemption for a jump that a node cannot tell from downtime."""
        watch, starts_s = self._cluster.watch, self._cluster.nodes[name].opened_s
        spans = [span for moved, *span in watch.wrong_clocks if moved == name]
        spans.append((watch.ahead_since_s.get(name, inf), inf))
        is_ahead = any(since <= at_s <= until for since, until in spans for at_s in starts_s)
        return watch.exempt(name, followed_clock=is_ahead)

    def documents_of(self, tenant, subject_hash):
        """Return the documents of a subject that have been acknowledged so far."""
        labels = self._cluster.labels.by_content
        return self._cluster.watch.receipts.documents_acknowledged(
            lambda op: labels[op.content].is_selected_by(tenant, subject_hash)
        )

    def has_future_document(self, tenant, subject_hash):
        """Grant the exemption for a subject that cannot be erased before a document's date."""
        cluster = self._cluster
        return any(
            cluster.watch.exempt(document_id, future_date=True)
            for document_id in cluster.watch.stored_s
            for create in self._stored(document_id, Create)
            if not self._has_passed(create.created_at_ms)
            and cluster.label_of(create).is_selected_by(tenant, subject_hash)
        )

    def backed_up(self, erasure, documents):
        """Check the report that no restore brings these documents back, now and later."""
        self._cluster.met[BACKED_UP] += 1
        self._cluster.met[ERASED_DOCUMENTS] += len(documents)
        self._erased = dict.fromkeys(documents, erasure) | self._erased
        self.judge(self.copies, "the backup")

    # Files --------------------------------------------------------------------------------

    def _files_changed(self):
        files = self.target.files
        manifest = files.get("manifest.json")
        if is_new := manifest != self._manifest:
            self._manifest = manifest
            listed = [part[kind] for part in self._parts() for kind in ("data", "index")]
            self._checksums = {file["name"]: file["sha256"] for file in listed}
        for name, checksum in self._checksums.items():
            if name not in files or hashlib.sha256(files[name]).hexdigest() != checksum:
                self.violated("I101", f"{name} is missing or corrupt")
                return
        if is_new:
            self._manifest_changed()

    def _manifest_changed(self):
        copies = {key: found for key, found in dict(self._lines()).items() if found}
        self._judge_successor(copies, "the backup")
        self.copies = copies
        self.on_manifest([part["data"]["name"] for part in self._parts()])

    def judge_layers(self):
        # Layers are merged in up to four groups: cleaned up or not, and complete or not.
        if (count := len(self._layers())) > 4 * writing.UNMERGED_LAYERS_MAX:
            self.violated("I106", f"the backup has {count} layers")

    def _layers(self):
        return json.loads(self._manifest)["layers"] if self._manifest else []

    def _parts(self):
        return [part for layer in self._layers() for part in layer["parts"]]

    def _lines(self):
        """Return the id and the Copy of every line, in order. A line without content has None."""
        return [line for part in self._parts() for line in self._lines_in(part["data"]["name"])]

    def _lines_in(self, name):
        data = self.target.files[name]
        if data not in self._lines_by_file:
            lines = map(json.loads, zstd.decompress(data).splitlines() if data else ())
            self._lines_by_file[data] = [(UUID(line["id"]).bytes, _copy_in(line)) for line in lines]
            for document_id, found in self._lines_by_file[data]:
                if found and is_secret_id(document_id):
                    self.violated("I105", f"{name} has a secret", document_id)
        return self._lines_by_file[data]

    def erased_content(self):
        """List the content of backed-up erasures that is in a line, and all unlisted files."""
        erased = [document.create for document in self._erased]
        kept = [found for _, found in self._lines() if found and any(map(found.is_of, erased))]
        # A document that had expired before its erasure stays until its bucket ends.
        kept = [found for found in kept if not self._has_passed(found.ends_at_ms)]
        unlisted = sorted(self.target.files.keys() - {*self._checksums, "manifest.json"})
        return [f"{left} is left" for left in (*kept, *unlisted)]

    # Documents ----------------------------------------------------------------------------

    def judge_restored(self, copies):
        """Check the documents on the disks of a cluster that was restored from the backup."""
        self._judge_successor(copies, "the restored cluster")

    def _judge_successor(self, copies, place):
        for document_id, old in self.copies.items():
            if not old.is_deleted and copies.get(document_id) != old:
                creates = filter(old.is_of, self._stored(document_id, Create))
                if any(self._is_missing(copies, document_id, create) for create in creates):
                    self.violated("I104", f"{place} has lost {old}", document_id)
        self.judge(copies, place)

    def judge(self, copies, place):
        """Check I102 and I103 for the documents that a backup or a restored cluster has."""
        self._cluster.met[CHECKS] += 1
        for op in self._writes():
            if op.kind is Kind.CREATE:
                is_wrong = self._is_missing(copies, op.document_id, op.answer.stored_document)
            else:
                is_wrong = self._survives(copies.get(op.document_id), op)
            if is_wrong and not (self._is_destroyed(op.document_id) or self._is_given_up(op)):
                what = f"{place} lacks a write from before {self._checked_s:.4f} s: {op}"
                self.violated("I102", what, op.document_id)
        for document, erasure in self._erased.items():
            found = copies.get(document.document_id)
            if found and found.is_of(document.create) and not self._has_passed(found.ends_at_ms):
                what = f"{place} has {found}, although it is backed_up: {erasure}"
                self.violated("I103", what, document.document_id)

    def _writes(self):
        until_s = self._checked_s
        return [
            op
            for op in self._cluster.history
            if op.kind is not Kind.READ and op.acknowledged and op.answered_s < until_s
        ]

    def _is_missing(self, copies, document_id, create):
        found = copies.get(document_id)
        if found and found.content == create.content and not found.is_deleted:
            return False
        return not self._may_have_ended(document_id, create)

    def _may_have_ended(self, document_id, create):
        """Whether a TTL, a delete, an erasure or another value of its key explains an absence."""
        cluster, receipts = self._cluster, self._cluster.watch.receipts
        if self._has_passed(create.expires_at_ms) or (receipts and receipts.may_erase(create)):
            return True
        if any(cluster.label_of(create).is_selected_by(*name) for name in self.erased_later):
            return True
        # The other checks make sure that only a request stores a tombstone or a rival.
        return any(
            part != create
            and (part.generation >= create.generation or part.created_at_ms >= create.created_at_ms)
            for part in self._stored(document_id, Create | Tombstone)
        )

    def _survives(self, found, removal):
        """Whether the document that a delete or a take has removed is live."""
        if not found or found.is_deleted or self._has_passed(found.ends_at_ms):
            return False
        if removal.won:
            return found.is_of(removal.answer.stored_document)
        if not is_derived_from_key(removal.document_id):
            return removal.answer.acked > 0
        tombstone = removal.answer.record.tombstone
        creates = filter(found.is_of, self._stored(removal.document_id, Create))
        return tombstone is not None and any(names(tombstone, create) for create in creates)

    def _stored(self, document_id, kind):
        stored = self._cluster.watch.stored_s.get(document_id, {})
        # A follower may have read a record whose commit was in flight at the loss.
        until_s = self.lost_s + 1.0
        return [part for part, at_s in stored.items() if isinstance(part, kind) and at_s < until_s]

    def _has_passed(self, at_ms):
        """Whether a time has passed on some correct clock. 0 stands for never."""
        return 0 < at_ms <= BOUNDS.start_ms + 1000 * (self.now_s() + BOUNDS.clock_error_s)

    def _is_destroyed(self, document_id):
        watch = self._cluster.watch
        return watch.exempt(document_id, destroyed_copies=document_id in watch.atlas.lost)

    def _is_given_up(self, write):
        return is_given_up(self._cluster.watch, write, self._gone_regions, self._checked_s)

    def violated(self, invariant, what, document_id=None):
        """Record the first violation of an invariant by a document."""
        if (invariant, document_id) not in self._reported:
            self._reported.add((invariant, document_id))
            loss = f", after a loss at {self.lost_s:.4f} s" if self.lost_s < inf else ""
            what = f"{self.now_s():.4f} s{loss}: {what}"
            violation = Violation(invariant, what, document_id, self.now_s())
            self._cluster.watch.violations.append(violation)


def _copy_in(line):
    if line.get("content") is None:
        return None
    ends_ms = filter(None, (line.get("expires_at_ms"), line.get("delete_at_ms")))
    content, is_deleted = line["content"].encode(), "deleted_at_ms" in line
    return Copy(content, line["created_at_ms"], min(ends_ms, default=0), is_deleted)


def is_given_up(watch, write, gone_regions, until_s):
    """Exempt a write that, by ``until_s``, had reached only regions that were declared gone."""
    effect = "tombstone"
    if write.kind is Kind.CREATE:
        effect = repr(write.answer.stored_document.content)
    regions = {
        watch.bounds.region_of[commit.machine]
        for commit in watch.commits.get(write.document_id, ())
        if effect in commit.what and commit.at_s < until_s
        if write.kind is Kind.CREATE or commit.at_s >= write.invoked_s
    }
    is_unreplicated = bool(regions) and regions <= {*gone_regions}
    return watch.exempt(write.document_id, unreplicated_write=is_unreplicated)
