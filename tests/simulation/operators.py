"""Operators who change settings, and take and restore backups, while clients work.

Rules
-----
I47  After the faults, all members agree on every setting that was changed.
I48  A backup has each permanent document without a key that was acknowledged before the run, and
     has no such document as live that was deleted before it. Partitions that the run reports as
     incomplete are not judged, nor are writes that exist only in a region declared gone.

A restore goes into the running cluster, where it must undo no delete, take or erasure, and must
replace no value. The other checks see to that, because they know nothing of it.
"""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from cluster.backup.format.reading import open_backup
from cluster.backup.writer.taking import take_backup
from cluster.errors import CommandError
from kvnode.admin.settings import change_settings
from kvnode.config.overrides import values_by_key
from kvnode.topology.ids import format_document_id, partition_of
from kvnode.views.settings import SettingsChange
from tests.simulation.checker.followed import is_given_up
from tests.simulation.checker.history import Kind, Violation
from tests.simulation.commands import FAILURES, SimNodes, run_on
from tests.simulation.plan import Trouble
from tests.simulation.ports import START_MS
from tests.simulation.support.backups import restore

_QUIET_S = (0.5, 5.0)
_AGREED_S = 30.0
_REUSE = "documents.reuse_deleted_keys"
_VALUES = {
    _REUSE: (True, False),
    "documents.content_bytes_max": (2048, 100_000),
    "lifecycle.recovery_window_s": (0, 2),
    "lifecycle.erasure_deadline_s": (4, 8),
    "hints.total_bytes_max": (0, 1 << 30),
    "regions.batch_bytes_max": (65_536, 262_144),
}


class SettingsChanges(Trouble):
    """Does what ``stele config set`` and ``unset`` do, through any member."""

    stream, line = "settings", "g"

    async def run(self):
        cluster, chance = self._cluster, self._chance
        while not self._stopped:
            await asyncio.sleep(chance.uniform(*_QUIET_S))
            machine = cluster.nodes[chance.choice(list(cluster.rings.nodes))]
            key = chance.choice([_REUSE, *_VALUES])
            value = chance.choice([*_VALUES[key], None])
            if self._line.admits(f"set {key} to {value}", cluster.now_s()):
                cluster.note(f"{machine.name} is told to set {key} to {value}")
                if key == _REUSE and value is False:
                    cluster.watch.bounds = replace(cluster.watch.bounds, reuses_deleted_keys=False)
                change = SettingsChange(*(({}, [key]) if value is None else ({key: value}, [])))
                with suppress(*FAILURES):
                    await run_on(machine, partial(change_settings, machine.node, change, ""))
                    cluster.met["setting changed"] += 1

    async def end(self):
        await self._cluster.until_none(self._differences, _AGREED_S, 0.5)

    def _differences(self):
        nodes = [self._cluster.nodes[name] for name in self._cluster.rings.nodes]
        each = [values_by_key(machine.settings_in_effect) for machine in nodes]
        return [f"I47: {key} differs" for key in _VALUES if len({one[key] for one in each}) > 1]


class Backups(Trouble):
    """Adds runs to one backup, and sometimes restores it."""

    stream, line = "backups", "k"

    async def run(self):
        cluster, has_backup = self._cluster, False
        with TemporaryDirectory() as directory:
            while not self._stopped:
                await asyncio.sleep(self._chance.uniform(*_QUIET_S))
                step = (
                    self._restore if self._chance.random() < 0.6 and has_backup else self._back_up
                )
                if self._line.admits(step.__name__, cluster.now_s()):
                    try:
                        await step(Path(directory))
                    except CommandError as error:
                        cluster.note(f"the command fails: {type(error).__name__}")
                    else:
                        has_backup = True

    async def _back_up(self, directory):
        cluster, started_s = self._cluster, self._cluster.now_s()
        cluster.note("a backup starts")
        taken = await take_backup(
            SimNodes(cluster), directory, lambda: START_MS + int(1000 * cluster.now_s())
        )
        cluster.met["backup taken"] += 1
        lines = open_backup(directory).newest_records()
        live = {line.id: line.content for line in lines if line.deleted_at_ms is None}
        cluster.watch.violations += self._judge(live, started_s, taken.new_layer.doubtful)

    def _judge(self, live, started_s, incomplete):
        cluster, watch = self._cluster, self._cluster.watch
        touched = {op.document_id for op in cluster.operations() if op.may_delete}
        earlier = [op for op in cluster.history if op.acknowledged and op.answered_s < started_s]
        permanent = {
            op.document_id for op in earlier if op.kind is Kind.CREATE and not (op.key or op.ttl_s)
        }
        gone_regions = watch.away_between(started_s, cluster.now_s())
        for op in earlier:
            document_id = op.document_id
            partition = partition_of(document_id, cluster.rings.partitions)
            # A run needs only a majority of the replicas.
            if document_id not in permanent or partition in incomplete or op.counted < 2:
                continue
            is_wrong = live.get(format_document_id(document_id)) != op.content
            if is_wrong and (op.may_delete or document_id not in touched):
                destroyed = watch.atlas.destroyed_since(document_id, op.invoked_s)
                if not (
                    watch.exempt(document_id, destroyed_copies=op.counted - destroyed < 2)
                    or is_given_up(watch, op, gone_regions, started_s)
                ):
                    yield Violation.of("I48", f"missing in the backup of {started_s:.4f} s", op)

    async def _restore(self, directory):
        cluster = self._cluster
        cluster.note("a restore starts")
        cluster.watch.restores_s.append(cluster.now_s())
        await restore(cluster, open_backup(directory), configure=False, retry_for_s=_QUIET_S[1])
        cluster.met["backup restored"] += 1
