"""Scenarios for the checker of a followed backup, which random histories seldom or never play."""

import asyncio
import json
from itertools import combinations
from random import Random
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from cluster.backup.writer.comparing import BackupComparison
from cluster.backup.writer.following import Follower, FollowingRefused
from docservice.operations.keys import redis_quorums
from kvnode.services.backup.followed import FollowedBackup
from kvnode.topology.settings import DocumentSettings, LifecycleSettings
from tests.simulation.checker.followed import BackupWatch
from tests.simulation.clients import id_of_key
from tests.simulation.clocks import HOUR_S, YEAR_S, jump
from tests.simulation.cluster import settings_of
from tests.simulation.commands import SimNodes
from tests.simulation.conditions import Conditions
from tests.simulation.following import damage
from tests.simulation.following.applications import BackedUpErasures, PendingErasure
from tests.simulation.following.disasters import (
    CAUGHT_UP,
    KEPT_OUT,
    LEFT,
    RACES,
    REPLACED,
    RESTORED,
    STOPPED,
    Disaster,
    plan_start,
)
from tests.simulation.following.host import CLEAN_UPS, BackupHost
from tests.simulation.following.recovery import plan_recovery
from tests.simulation.following.target import Target, TargetStorage
from tests.simulation.labels import CLUSTER_ID, Label
from tests.simulation.loop import TEST
from tests.simulation.run import simulated
from tests.simulation.strikes import say
from tests.simulation.support.backed_up_keys import SHORT
from tests.simulation.support.erasure import erasing

_INTERVAL_S = 0.5
on_one_node = simulated(
    settings_of(1, copies=1, partitions=2), conditions=Conditions(erasures=True, small_backups=True)
)


class Followed:
    """A cluster with a running follower."""

    def __init__(self, cluster):
        self.cluster, self.target = cluster, Target()
        self.watch = BackupWatch(cluster, self.target)
        self.host = BackupHost(cluster, "follower", self.watch)
        self.erasures = BackedUpErasures(cluster, self.watch)
        self.host.follow(_INTERVAL_S)

    async def catch_up(self):
        now_s, updates = self.cluster.now_s(), self.host.updates
        await self.cluster.until(
            lambda: self.watch.followed_s > now_s, 10, lambda: f"not followed: {updates[-1:]}"
        )
        await asyncio.sleep(_INTERVAL_S / 2)

    async def save(self, subject):
        """Create a subject's document, and return its id once the backup has it."""
        self.cluster.labels.by_content[subject] = Label("", (subject,))
        created = await self.cluster.create("a1", subject)
        await self.catch_up()
        assert created.document_id in self.watch.copies
        return created.document_id

    async def erase(self, subject):
        self.erasures.start(self.erasures.erase("", subject))
        await self.cluster.until_none(self.erasures.unfinished, 20)


async def follow(cluster):
    followed = Followed(cluster)
    await followed.catch_up()
    return followed


@pytest.mark.parametrize("is_rolled_back", [False, True])
@on_one_node
async def test_no_run_beside_a_lost_cluster_undoes_an_erasure(cluster, is_rolled_back):
    followed = await follow(cluster)
    await followed.save("anna")
    images = {"a1": cluster.nodes["a1"].disk.image()} if is_rolled_back else None
    await followed.save("bob")
    await followed.erase("anna")
    plan_recovery(cluster, followed.watch, images, ordinary_run_count=3)


_QUICK_PURGES = LifecycleSettings(tombstone_retention_s=2, purge_bucket_s=0.5, sweep_interval_s=0.5)


@simulated(settings_of(1, copies=1, partitions=1, lifecycle=_QUICK_PURGES))
async def test_run_takes_no_rollback_for_a_purge(cluster):
    followed = await follow(cluster)
    await cluster.delete("a1", await followed.save("anna"))
    disk = cluster.nodes["a1"].disk
    await cluster.until(lambda: not disk.record_count(), 30, "the tombstone is not purged")
    images = {"a1": disk.image()}
    await followed.save("bob")
    plan_recovery(cluster, followed.watch, images, ordinary_run_count=2)


@pytest.mark.parametrize(
    ("disaster", "paths"),
    [
        (Disaster(), [CAUGHT_UP]),
        (Disaster(is_unreachable=True), [STOPPED, CAUGHT_UP]),
        (Disaster("corrupt"), [CAUGHT_UP]),
        (Disaster(is_intended=True), [LEFT]),
        (Disaster("empty", "old", 45), [RESTORED, REPLACED]),
        (Disaster("old", "old", 45), [KEPT_OUT]),
        (Disaster("old", "empty", 45, fails_a_write=True), [KEPT_OUT, REPLACED]),
        (Disaster("empty", "empty"), [RACES, KEPT_OUT]),
    ],
)
@on_one_node
async def test_one_host_serves_after_a_disaster_and_no_erased_person(cluster, disaster, paths):
    followed = await follow(cluster)
    await followed.save("anna")
    images = {"a1": cluster.nodes["a1"].disk.image()}
    await followed.save("bob")
    await followed.erase("anna")
    plan_start(cluster, followed.watch, images, disaster)

    def require_paths():
        assert all(cluster.met[path] for path in paths), cluster.met

    cluster.sequels.append(require_paths)


@pytest.mark.parametrize("case", range(3))
@on_one_node
async def test_damage_to_any_one_file_restores_nothing_erased_and_is_counted(cluster, case):
    followed, chance = await follow(cluster), Random(case)
    await followed.save("anna")
    ids = [await followed.save(f"person {number}") for number in range(3 + 2 * case)]
    await followed.erase("anna")
    await cluster.take("a1", ids.pop(chance.randrange(len(ids))))
    await cluster.delete("a1", chance.choice(ids))
    await followed.save("bob")
    followed.host.kill()
    for name in damage.listed_files(followed.target.files):
        damage.judge_damage(followed.watch, [name], chance, cluster.met)
    for _ in range(8):
        damage.judge_key(followed.watch, chance, cluster.met)
    assert cluster.met[damage.SALVAGES]


@simulated(SHORT, conditions=Conditions(erasures=True))
async def test_salvage_counts_no_expired_document_as_withheld(cluster):
    followed = await follow(cluster)
    with patch.object(Follower, "_is_clean_up_due", return_value=False):
        await cluster.create("a1", "brief", write=1, ttl_s=3)
        await followed.catch_up()
        await asyncio.sleep(15)
        await cluster.create("a1", "lasting", write=1)
        await followed.catch_up()
    followed.host.kill()
    for name in damage.listed_files(followed.target.files):
        damage.judge_damage(followed.watch, [name], Random(0), cluster.met)


@on_one_node
async def test_erasure_that_is_lost_with_the_disks_is_repeated(cluster):
    followed = await follow(cluster)
    await followed.save("anna")
    followed.host.kill()
    followed.erasures.start(followed.erasures.erase("", "anna"))
    await asyncio.sleep(6)
    (pending,) = followed.erasures.pending
    assert pending.state.is_backed_up is False
    plan_recovery(cluster, followed.watch, erasures=[pending])


@on_one_node
async def test_erasure_after_the_take_of_the_last_document_waits_for_the_backup(cluster):
    followed = await follow(cluster)
    document_id = await followed.save("anna")
    followed.host.kill()
    await cluster.take("a1", document_id)
    cluster.loop.call_later(8, followed.host.follow, _INTERVAL_S)
    await followed.erase("anna")
    assert document_id not in followed.watch.copies


@on_one_node
async def test_layers_are_merged_without_a_clean_up(cluster):
    followed = await follow(cluster)
    for number in range(16):
        await followed.save(f"person {number}")
    followed.watch.judge_layers()


@on_one_node
async def test_fork_of_the_backup_is_not_mistaken_for_its_successor(cluster):
    """The disk and the target are rolled back, advance as far again, and meet the first copy."""
    followed, disk = await follow(cluster), cluster.nodes["a1"].disk
    await followed.save("anna")
    image, files = disk.image(), dict(followed.target.files)
    await followed.save("bob")
    followed.host.kill()
    cluster.replace_disk("a1", image)
    await cluster.restart("a1")
    await asyncio.sleep(2)
    cluster.nodes["a1"].serving.client_gate.stop_waiting()
    await cluster.create("a1", "only in the fork")
    fork = BackupHost(cluster, "fork", BackupWatch(cluster, Target(files)))
    fork.follow(_INTERVAL_S)
    await cluster.until(lambda: fork.updates, 5, "no update")
    fork.kill()
    followed.host.follow(_INTERVAL_S)
    await asyncio.sleep(2 * _INTERVAL_S)
    assert isinstance(followed.host.updates[-1], FollowingRefused), "a fork is followed"


@on_one_node
async def test_manifest_never_lists_a_file_that_has_vanished(cluster):
    followed, reserve = await follow(cluster), FollowedBackup.reserve
    await followed.save("anna")
    listed = set(followed.target.files)

    def lose_new_files(*arguments):
        for name in followed.target.files.keys() - listed:
            del followed.target.files[name]
        return reserve(*arguments)

    with patch.object(FollowedBackup, "reserve", lose_new_files):
        await cluster.create("a1", "written twice")
        await asyncio.sleep(2 * _INTERVAL_S)
    await followed.catch_up()


@on_one_node
async def test_clean_up_leaves_the_files_of_an_ordinary_run_alone(cluster):
    followed = await follow(cluster)
    await followed.save("anna")
    follower, cron = followed.host.follower, BackupHost(cluster, "cron", followed.watch)
    follower.clean_up_due_ms = 0
    with patch.object(follower, "clean_up", asyncio.sleep):
        await followed.erase("anna")
    await cluster.until(lambda: not followed.target.lock_holder, 5, "locked")
    cluster.loop.pause("follower")
    await cluster.create("a1", "only in the ordinary run")
    cron.back_up()
    await cluster.until(lambda: not cron.is_alive, 5, "the run hangs")
    files = dict(followed.target.files)
    assert follower.has_clean_up_work
    while follower.has_clean_up_work:
        await follower.clean_up(0)
    assert followed.target.files == files


@simulated(settings_of(4, partitions=4))
async def test_update_saves_a_document_that_is_only_a_hint(cluster):
    followed = await follow(cluster)
    cluster.cut_off("a4")
    await cluster.until(lambda: not cluster.holds_for_up("a4", "a1"), 10, "still up")
    await asyncio.sleep(3)
    created = await cluster.create("a4", "hinted", key=cluster.key_of("a1", "a2", "a3"))
    assert created.acks.hints == created.acks.acked
    await followed.catch_up()


@on_one_node
async def test_clean_up_on_a_host_whose_clock_is_ahead_keeps_a_live_document(cluster):
    followed = await follow(cluster)
    created = await cluster.create("a1", "lives for a while", ttl_s=1000)
    await followed.catch_up()
    followed.host.clock.jump(YEAR_S)
    followed.host.follower.clean_up_due_ms = 0
    await cluster.until(lambda: cluster.met[CLEAN_UPS], 10, "no clean-up")
    assert created.document_id in followed.watch.copies


@on_one_node
async def test_idle_updates_change_no_file(cluster):
    followed = await follow(cluster)
    await followed.save("anna")
    count = followed.target.change_count
    await followed.catch_up()
    assert followed.target.change_count == count, "an idle update writes"


@on_one_node
async def test_write_whose_commit_outlasts_an_update_is_saved(cluster):
    followed = await follow(cluster)
    cluster.nodes["a1"].commit_latency_s = (1.2, 1.2)
    await cluster.create("a1", "slow", timeout_s=10)
    await followed.catch_up()


@on_one_node
async def test_erasure_of_a_document_that_was_deleted_long_ago_is_saved(cluster):
    followed = await follow(cluster)
    document_id = await followed.save("anna")
    await cluster.delete("a1", document_id)
    await asyncio.sleep(6)
    assert followed.watch.copies[document_id].is_deleted
    await followed.erase("anna")


@on_one_node
async def test_following_resumes_once_a_lost_document_has_expired(cluster):
    followed = await follow(cluster)
    followed.host.kill()
    image = cluster.nodes["a1"].disk.image()
    await cluster.create("a1", "brief", ttl_s=5)
    # An ordinary run leaves the commit number alone, so the follower accepts the old disk.
    followed.host.back_up()
    await asyncio.sleep(1)
    cluster.replace_disk("a1", image)
    await cluster.restart("a1")
    await asyncio.sleep(20)
    followed.host.follow(_INTERVAL_S)
    await followed.catch_up()


@on_one_node
async def test_secure_cluster_gets_no_plaintext_backup_by_accident(cluster):
    target, nodes = Target(), SimNodes(cluster)
    nodes.cluster_info = replace(nodes.cluster_info, secure=True)
    storage = TargetStorage(target, cluster.loop.processes[TEST])
    with pytest.raises(FollowingRefused, match="--plaintext"):
        await Follower(lambda: storage, cluster.nodes["a1"].clock.wall_ms, bytes).update(nodes)
    assert not target.files


@on_one_node
async def test_erasure_during_a_clean_up_is_applied_by_the_next(cluster):
    followed = await follow(cluster)
    await followed.save("anna")
    follower = followed.host.follower
    with patch.object(follower, "clean_up", asyncio.sleep):
        follower.clean_up_due_ms = 0
        await followed.catch_up()
        await Follower.clean_up(follower, 0)
        await followed.erase("anna")
    for count in (1, 2):
        await cluster.until(lambda count=count: cluster.met[CLEAN_UPS] >= count, 20, "no clean-up")
        follower.clean_up_due_ms = 0
    assert followed.watch.erased_content() == [], "erased content is left"


@on_one_node
async def test_backup_of_another_cluster_is_left_alone(cluster):
    followed = await follow(cluster)
    files = followed.target.files
    foreign = json.loads(files["manifest.json"].replace(CLUSTER_ID.encode(), b"0" * 32))
    # With a wrong checksum, the backup would count as damaged instead.
    del foreign["checksum"]
    files["manifest.json"] = json.dumps(foreign).encode()
    before = dict(files)
    await cluster.create("a1", "of this cluster")
    await asyncio.sleep(2 * _INTERVAL_S)
    assert files == before, "a foreign backup has changed"


@on_one_node
async def test_erasure_before_a_restore_does_not_vouch_for_a_document_from_a_fast_clock(cluster):
    """Regression: the order had searched an empty cluster, so the document counted as new."""
    followed = await follow(cluster)
    jump(cluster, HOUR_S)
    await followed.save("anna")
    jump(cluster, -HOUR_S)
    plan_recovery(cluster, followed.watch, erasures=[PendingErasure("", "anna")])


with_reused_keys = simulated(
    replace(
        settings_of(1, copies=1, partitions=1), documents=DocumentSettings(reuse_deleted_keys=True)
    )
)


async def follow_a_key_that_is_set_during_an_update(cluster):
    """Leave both a key's tombstone and its next document in the backup's index."""
    followed, finish = await follow(cluster), BackupComparison._back_up_missed_generations
    key_id, quorums = id_of_key("k"), redis_quorums(cluster.settings)
    await cluster.put("a1", "k", "first", quorums)
    await cluster.take_key("a1", "k")
    await followed.catch_up()

    async def put_and_finish(*arguments):
        await cluster.put("a1", "k", "second", quorums)
        await finish(*arguments)

    with patch.object(BackupComparison, "_back_up_missed_generations", put_and_finish):
        await cluster.create("a1", "makes the next update compare the partition")
        await cluster.until(lambda: key_id in followed.watch.copies, 5, "the put is not saved")
    return followed


@with_reused_keys
async def test_run_beside_an_emptied_cluster_keeps_a_key_that_was_set_during_an_update(cluster):
    """Regression: the index still had the key's tombstone, whose absence passed for a purge."""
    followed = await follow_a_key_that_is_set_during_an_update(cluster)
    plan_recovery(cluster, followed.watch, ordinary_run_count=2)


@with_reused_keys
async def test_salvage_restores_a_key_whose_old_tombstone_left_the_index(cluster):
    with patch.object(Follower, "_is_clean_up_due", return_value=False):
        followed = await follow_a_key_that_is_set_during_an_update(cluster)
        await followed.save("anna")
    followed.host.kill()
    names = [name for name in damage.listed_files(followed.target.files) if ".jsonl" in name]
    for chosen in (*combinations(names, 1), *combinations(names, 2)):
        damage.judge_damage(followed.watch, chosen, Random(0), cluster.met)
    assert cluster.met[damage.SALVAGES]


@pytest.mark.slow
@simulated(erasing(regions="ab"))
async def test_write_of_a_gone_region_is_saved_by_the_first_update_after_its_return(cluster):
    followed = await follow(cluster)
    cluster.cut_off("b")
    say(cluster, "a1", "b", gone=True)
    await followed.catch_up()
    created = await cluster.create("b1", "only in region b", write=3)
    await followed.catch_up()
    assert created.document_id not in followed.watch.copies
    cluster.loop.network.heal_all()
    say(cluster, "a1", "b", gone=False)
    back_s = cluster.now_s()
    await cluster.until(lambda: followed.watch.followed_s > back_s, 60, "not followed")
    assert created.document_id in followed.watch.copies
