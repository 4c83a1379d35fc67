"""The failure scenarios: no acknowledged write may be lost, and no deleted document may return.

Each scenario is a function, with its cluster settings in SCENARIOS. Its docstring is printed when
it runs.
"""

import shutil
import signal
import time
from collections.abc import Callable
from typing import Final

from scripts.scenarios.stage import EVERY_NODE, Documents, Stage
from scripts.stage.report import say


def hints_delivered(stage: Stage) -> None:
    """Hinted handoff delivers the creates and deletes that a node missed.

    Expected: the coordinators store a hint for each write, drop none, and deliver all when the node
    returns. The node alone then serves every document, and 410 for the deleted ones. Anti-entropy
    is off, so only hints can have repaired it.
    """
    kept = stage.create("a1", 20, "to be kept")
    to_delete = stage.create("a2", 20, "to be deleted")
    stage.crash("a3")
    kept |= stage.create("a1", 30, "a3 misses them", copies=2)
    stage.delete("a2", to_delete, "the 20 are deleted, a3 misses that", copies=2)
    stage.wait(
        "a1 holds 30 hints for a3, a2 holds 20",
        lambda: [stage.hints(holder, "a3") for holder in ("a1", "a2")] == [30, 20],
    )
    stage.start("a3")
    stage.wait(
        "a3 is ready, and every hint is delivered",
        lambda: not any(stage.hints(holder, "a3") for holder in ("a1", "a2")),
    )
    lost = [stage.view(node, "hints")["dropped"].values() for node in EVERY_NODE]
    stage.check(not any(map(any, lost)), "no hint was lost")
    _check_a3_alone(stage, kept, to_delete)


def hints_over_cap(stage: Stage) -> None:
    """Anti-entropy repairs the writes that exceeded the hint size limit.

    Expected: the hints stay within their limit, and the rest are counted as dropped by overflow.
    For those, the coordinator schedules a repair, and runs it when the node returns, although no
    periodic round is due. The node alone then serves every document.
    """
    stage.crash("a3")
    documents = stage.create("a1", 60, "a3 misses them", copies=2, size=1500)
    hints = stage.view("a1", "hints")
    held, lost = hints["targets"]["a3"], hints["dropped"]["overflow"]
    stage.check(
        held["bytes"] <= _HINT_LIMIT_BYTES
        and held["count"] + lost == 60
        and held["count"]
        and lost,
        f"a1 holds {held['count']} hints of {held['bytes']} bytes, {lost} exceeded the limit",
    )
    pending = hints["comparisons_owed"].get("a3")
    stage.check(pending, f"a1 has a pending repair of {pending} partitions with a3")
    stage.start("a3")
    stage.wait(
        "a3 is ready, every hint is delivered, every repair is done",
        lambda: not (stage.hints("a1", "a3") or stage.view("a1", "hints")["comparisons_owed"]),
    )
    _check_a3_alone(stage, documents, {})


def delete_before_create(stage: Stage) -> None:
    """A delete wins whether it reaches a node before or after the create.

    A node misses both writes. One hint is on a healthy node, and the other on a frozen node that
    resumes later. Expected: if the delete arrives first, the node returns 410 immediately, and the
    late create changes nothing. If the create arrives first, the node returns 410 too, because a
    restarted node checks with the healthy peer.
    """
    stage.crash("a3")
    delete_first = stage.create("a1", 10, "a3 gets the deletes first", copies=2)
    create_first = stage.create("a2", 10, "a3 gets the creates first", copies=2)
    stage.delete("a2", delete_first, "the first 10 are deleted", copies=2)
    stage.delete("a1", create_first, "the other 10 are deleted", copies=2)
    stage.send_signal("a1", signal.SIGSTOP)
    say("a1 hangs: it has the hints for the first 10 creates and the other 10 deletes")
    stage.start("a3")
    stage.wait("a2 has delivered its hints", lambda: not stage.hints("a2", "a3"))
    stage.expect(
        ["a3"], delete_first, 410, "the first 10 are deleted, before their creates arrived"
    )
    stage.expect(["a3"], create_first, 410, "so are the others, although a1 still has those hints")
    stage.send_signal("a1", signal.SIGCONT)
    stage.wait("a1 resumes, and delivers its hints", lambda: not stage.hints("a1", "a3"))
    _check_a3_alone(stage, {}, delete_first | create_first)


def directory_deleted(stage: Stage) -> None:
    """A node's directory is deleted, and the node is rebuilt from its peers.

    Expected: the node does not start without its directory. With a new one, it never reports an
    existing document as missing while it rebuilds. The node alone then serves every document, and
    410 for the deleted ones. Its log has ``node.fenced`` and ``node.rebuilt``.
    """
    kept = stage.create("a1", 100, "to be kept")
    to_delete = stage.create("a2", 20, "to be deleted")
    stage.delete("a3", to_delete, "the 20 are deleted")
    stage.crash("a3")
    shutil.rmtree(stage.var.node_directory("a3"))
    error_text = stage.stele("start", "a3", exit_code=1).stderr.strip()
    stage.check("a3" in error_text, f"without its directory it is not started: {error_text}")
    stage.initialise("a3")
    say("a3 gets a new directory (python -m kvnode.storage)")
    _check_rebuild(stage, kept, to_delete)
    _check_a3_alone(stage, kept, to_delete)


def old_copy(stage: Stage) -> None:
    """A node starts from an old disk copy that has since-purged documents.

    Expected: its peers have recorded a later incarnation of it, so it is fenced before it serves,
    and is rebuilt. No node ever serves the purged documents, which end up in quarantine. The node
    regains the writes that were made after the copy.
    """
    kept = stage.create("a1", 20, "to be kept")
    to_delete = stage.create("a2", 20, "to be deleted")
    stage.stop("a3")
    directory = stage.var.node_directory("a3")
    copy = shutil.copytree(directory, stage.directory / "a3-copy")
    say("a3 is stopped, and its directory copied")
    stage.start("a3")
    stage.wait_connected()
    kept |= stage.create("a3", 20, "not in the copy")
    stage.delete("a1", to_delete, "the 20 are deleted")
    stage.wait(
        "each disk has 40 records: the 20 are purged", lambda: _record_counts(stage) == [40] * 3
    )
    stage.crash("a3")
    shutil.rmtree(directory)
    copy.rename(directory)
    say("the copy replaces a3's directory")
    _check_rebuild(stage, kept, to_delete)
    _check_no_resurrection(stage, kept, to_delete)


def away_too_long(stage: Stage) -> None:
    """A node is down for longer than the tombstone retention.

    Expected: the purge first waits for the node, with a veto that gives the reason, and later
    proceeds without it. When the node returns with the purged documents, it is fenced and rebuilt.
    No node ever serves those documents, which end up in quarantine. The node gets the writes that
    it missed.
    """
    kept = stage.create("a1", 20, "to be kept")
    to_delete = stage.create("a2", 20, "to be deleted")
    stage.crash("a3")
    stage.delete("a1", to_delete, "the 20 are deleted, a3 misses that", copies=2)
    kept |= stage.create("a2", 20, "a3 misses them", copies=2)
    stage.wait(
        "the purge is vetoed: it waits for a3", lambda: any(stage.lifecycle_values("vetoes"))
    )
    stage.wait("a1 and a2 have purged without it", lambda: _record_counts(stage) == [40] * 2)
    _check_rebuild(stage, kept, to_delete)
    _check_no_resurrection(stage, kept, to_delete)


def ttl_while_down(stage: Stage) -> None:
    """Documents expire while one of their replicas is down.

    Expected: the other nodes return 200 before expiry, 410 after it, and 404 after the purge. The
    returning node serves neither its own expired copies nor those that hints deliver. Finally, all
    disks have purged them.
    """
    lasting = stage.create("a1", 10, "without a TTL")
    ended = stage.create("a2", 10, "for 3 s", ttl_s=3)
    stage.crash("a3")
    ended |= stage.create("a1", 10, "for 3 s, a3 misses them", copies=2, ttl_s=3)
    expiry_s = time.monotonic() + 3.0
    stage.expect(["a1", "a2"], dict(list(ended.items())[10:]), 200, "the last 10 are there")
    time.sleep(max(0.0, expiry_s - time.monotonic()))
    stage.expect(["a1", "a2"], ended, 410, "they have expired, and immediately return 410")
    stage.wait("they are purged on a1 and a2", lambda: _record_counts(stage) == [10] * 2)
    stage.start_watched("a3", alive=lasting, gone=ended)
    stage.wait(
        "no hint is left, and each disk has the 10 others only",
        lambda: not stage.hints("a1", "a3") and _record_counts(stage) == [10] * 3,
    )
    _check_purged(stage, lasting, ended)


def purge_verified(stage: Stage) -> None:
    """Tombstones are purged from every disk after their retention.

    Expected: every node returns 410 during the retention, and 404 afterwards. Each node purges
    every tombstone, and verifies with its peers that no copy is left. No tombstone remains, and
    other documents are unaffected.
    """
    kept = stage.create("a1", 10, "to be kept")
    to_delete = stage.create("a2", 30, "to be deleted")
    stage.delete("a3", to_delete, "the 30 are deleted")
    stage.expect(EVERY_NODE, to_delete, 410, "they are deleted")
    stage.wait("each disk has 10 records", lambda: _record_counts(stage) == [10] * 3)
    wanted = {"purged": 30, "verified": 30, "contradicted": 0, "partitions_with_deleted": 0}
    stage.wait(
        "each node has purged 30, and has verified with its peers that all are gone",
        lambda: all(stage.lifecycle_values(name) == [value] * 3 for name, value in wanted.items()),
    )
    stage.wait("no purge is vetoed", lambda: not any(stage.lifecycle_values("vetoes")))
    _check_purged(stage, kept, to_delete)


def space_given_back(stage: Stage) -> None:
    """Disk space is reclaimed after many documents are deleted or expire.

    Expected: the data directories grow with the creates. After 90 % of the documents are purged,
    they shrink to less than a third, without a restart.
    """
    kept = stage.create("a1", 500, "to be kept", size=1_000)
    stage.create("a1", 2_250, "for 6 s", ttl_s=6, size=1_000)
    to_delete = stage.create("a1", 2_250, "to be deleted", size=1_000)
    stage.delete("a1", to_delete, "2,250 are deleted")
    full = [stage.size(node) for node in EVERY_NODE]
    sizes = ", ".join(f"{size / 1e6:.1f} MB" for size in full)
    stage.check(min(full) > 5_000_000, f"the directories hold {sizes}")
    stage.wait("each disk has 500 records", lambda: _record_counts(stage) == [500] * 3)
    stage.wait(
        "each directory is less than a third of its peak size",
        lambda: all(
            stage.size(node) < peak / 3 for node, peak in zip(EVERY_NODE, full, strict=True)
        ),
    )
    sample = dict(list(kept.items())[:20])
    stage.expect(EVERY_NODE, sample, 200, "the kept documents are intact, byte for byte")


def _record_counts(stage: Stage) -> list[int]:
    """Return the number of records on each running node's disk, including tombstones."""
    return stage.lifecycle_values("records")


def _check_a3_alone(stage: Stage, kept: Documents, deleted: Documents) -> None:
    """Kill a1 and a2, and check what a3 serves from its own disk."""
    stage.crash("a1", "a2", because="a3 must serve from its own disk")
    # Its peers have died together, so it cannot know that it has every delete.
    stage.expect(["a3"], kept, 200, f"all {len(kept)} documents, byte for byte", level="one")
    stage.expect(["a3"], deleted, 410, f"the {len(deleted)} are deleted", level="one")


def _check_rebuild(stage: Stage, kept: Documents, to_delete: Documents) -> None:
    """Start a3, and check that its log shows that it was fenced and rebuilt."""
    stage.start_watched("a3", alive=kept, gone=to_delete)
    fenced = stage.events("a3", "node.fenced")
    stage.check(fenced, f"a3 was fenced before it served: {fenced and fenced[0]['reason']}")
    stage.check(stage.events("a3", "node.rebuilt"), "and rebuilt")


def _check_no_resurrection(stage: Stage, kept: Documents, to_delete: Documents) -> None:
    """Check that a3 serves none of the documents that were purged while it was away."""
    stage.wait("each disk has the 40 that were kept", lambda: _record_counts(stage) == [40] * 3)
    stage.wait(
        "the 20 that a3 brought are orphans in its quarantine",
        lambda: stage.view("a3", "quarantine")["orphans"] == 20,
    )
    _check_purged(stage, kept, to_delete)


def _check_purged(stage: Stage, kept: Documents, ended: Documents) -> None:
    stage.expect(EVERY_NODE, ended, 404, f"the {len(ended)} purged documents are not found")
    stage.expect(EVERY_NODE, kept, 200, f"all {len(kept)} others are there, byte for byte")


#: An interval that never elapses within a scenario, which turns its mechanism off.
_NEVER_S: Final = 1_000_000.0
_HINT_LIMIT_BYTES: Final = 20_000


def _fast_config(
    *,
    antientropy_s: float = 1.0,
    retention_s: float = 3.0,
    hint_window_s: float = 3600.0,
    hint_bytes_max: int = 1_000_000,
    clock_skew_s: float = 0.2,
) -> str:
    """Return cluster settings with the intervals and retention times shortened to seconds."""
    return f"""\
[storage]
ballast_bytes = 0
[hints]
window_s = {hint_window_s}
target_bytes_max = {hint_bytes_max}
[antientropy]
interval_s = {antientropy_s}
[lifecycle]
tombstone_retention_s = {retention_s}
purge_bucket_s = 0.5
sweep_interval_s = 0.3
clock_skew_max_s = {clock_skew_s}
[gossip]
interval_s = 0.5
"""


_ONLY_HINTS: Final = _fast_config(antientropy_s=_NEVER_S, retention_s=_NEVER_S)
_SCENARIOS: Final[dict[Callable[[Stage], None], str]] = {
    hints_delivered: _ONLY_HINTS,
    hints_over_cap: _fast_config(
        antientropy_s=_NEVER_S, retention_s=_NEVER_S, hint_bytes_max=_HINT_LIMIT_BYTES
    ),
    delete_before_create: _ONLY_HINTS,
    directory_deleted: _fast_config(retention_s=_NEVER_S),
    old_copy: _fast_config(),
    away_too_long: _fast_config(hint_window_s=5.0),
    # Expired documents stay on disk for the maximum clock skew, which is long enough to check them.
    ttl_while_down: _fast_config(clock_skew_s=2.0),
    purge_verified: _fast_config(),
    # The retention is long enough to measure the directories at their peak size.
    space_given_back: _fast_config(retention_s=6.0),
}
#: Each scenario and its settings, by command-line name, in the order in which they run.
SCENARIOS: Final = {
    run.__name__.replace("_", "-"): (run, config) for run, config in _SCENARIOS.items()
}
