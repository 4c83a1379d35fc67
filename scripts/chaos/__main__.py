"""Injects random faults into a local cluster under load, and verifies it: ``make chaos``.

The clients name no level, and destructive faults hit one node at a time. Every acknowledged
write must therefore survive, and all replicas must be equal at the end. With an odd
seed, the cluster reuses deleted keys. Every second pair of seeds turns the access log on. A
backup follows the cluster, and must match it at the end.

Exit codes: 0 no violation; 1 a violation or a failure; 2 bad arguments; 130 interrupted. In every
case, all started processes are stopped.
"""

import random
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Annotated, Final
from uuid import UUID

import msgspec
import typer

from kvnode.config.secret import read_secret
from kvnode.topology.ids import derive_tenant_id_xor_mask, id_from_idempotency_key
from scripts.chaos.plan import BadPlan, as_text, parse, parse_kinds, random_plan
from scripts.chaos.runner import RECOVERY_TIMEOUT_S, PlanRunner
from scripts.chaos.story import print_faults, print_guarantees, print_stalls
from scripts.command import run
from scripts.stage.backups import running_follower
from scripts.stage.cluster import NODES_MAX, REUSE_CONFIG, ClusterError, redis_config
from scripts.stage.disks import CannotMount, small_disk
from scripts.stage.faults import SICK_DISKS, Fault, Kind
from scripts.stage.final import Files
from scripts.stage.load import running_load
from scripts.stage.play import LoadMonitor
from scripts.stage.proxied import ProxiedCluster
from scripts.stage.report import print_raw, say
from scripts.stage.sickness import CannotSicken, preloaded
from scripts.stage.workload.history import Document, Operation

_RETENTION_S: Final = 12.0
_ERASURE_DEADLINE_S: Final = 4.0
_TENANTS: Final = ("shop", "bank")
#: All intervals and windows are shortened from days or hours to seconds.
_CONFIG: Final = f"""\
[storage]
ballast_bytes = {16 << 20}
disk_low_bytes = {24 << 20}
[hints]
window_s = 8
target_bytes_max = 400000
[antientropy]
interval_s = 2
[lifecycle]
tombstone_retention_s = {_RETENTION_S}
erasure_deadline_s = {_ERASURE_DEADLINE_S}
purge_bucket_s = 1
sweep_interval_s = 0.5
clock_skew_max_s = 0.5
[regions]
outbox_bytes_max = 2000
compare_interval_s = 4
[gossip]
interval_s = 0.5
"""
#: An absence after which the other nodes purge tombstones without waiting for the node.
_AWAY_S: Final = _RETENTION_S + 7.0
_PLANS: Final = Path("chaos")
_REGIONS: Final = "abc"
_COPIES: Final = 3
_SEEDS: Final = 1_000_000
#: The size of the disk for the "fill" fault.
_SMALL_DISK_BYTES: Final = 320 << 20


def _load_plan(
    seed: int, names: list[str], duration_s: float, faults: str | None, plan: Path | None
) -> list[Fault]:
    try:
        if plan is not None:
            return parse(plan.read_text(encoding="utf-8"), names)
        kinds = parse_kinds(faults) if faults else list(Kind)
        return random_plan(seed, names, duration_s, kinds, away_s=_AWAY_S)
    except (BadPlan, OSError) as error:
        raise typer.BadParameter(str(error)) from error


def chaos(
    duration: Annotated[float, typer.Option(help="Seconds of load and faults.")] = 60.0,
    nodes: Annotated[int, typer.Option(min=3, max=NODES_MAX, help="Nodes per region.")] = 3,
    regions: Annotated[int, typer.Option(min=1, max=len(_REGIONS), help="Number of regions.")] = 1,
    seed: Annotated[
        int | None, typer.Option(help="Seed of the fault plan (default: random).")
    ] = None,
    faults: Annotated[
        str | None, typer.Option(help="Fault kinds to use, such as kill,pause,partition.")
    ] = None,
    plan: Annotated[
        Path | None, typer.Option(help="Plan file to use instead of random faults.")
    ] = None,
) -> None:
    """Inject faults into a local cluster under load, then check the clients' history."""
    seed = random.randrange(_SEEDS) if seed is None else seed
    names = [f"{region}{number}" for region in _REGIONS[:regions] for number in range(1, nodes + 1)]
    planned = _load_plan(seed, names, duration, faults, plan)
    say(f"seed {seed}, {len(names)} nodes, {duration:g} s, {len(planned)} faults")
    directory, passed = Path(tempfile.mkdtemp(prefix=f"stele-chaos-{seed}-")), True
    config = _CONFIG + redis_config(nodes) + (REUSE_CONFIG if seed % 2 else "")
    if seed % 4 >= 2:
        config += f'[log]\naccess = "{directory / "access.log"}"\n'
    try:
        with closing(
            ProxiedCluster(
                directory, seed, nodes=nodes, regions=regions, config=config, secure=True
            )
        ) as cluster:
            passed = _run_under_load(cluster, planned, duration)
    except ClusterError as error:
        passed = False
        typer.echo(f"chaos: {error}".partition("\n")[0], err=True)
    finally:
        if passed:
            shutil.rmtree(directory, ignore_errors=True)
    _PLANS.mkdir(exist_ok=True)
    plan_file = _PLANS / f"seed-{seed}.toml"
    plan_file.write_text(as_text(planned), encoding="utf-8")
    size = f"SEED={seed} REGIONS={regions} NODES={nodes} DURATION={duration:g}"
    print_raw(f"to repeat these faults: make chaos {size} PLAN={plan_file}")
    if not passed:
        print_raw(f"FAILED: the history, the logs and the cluster's files are in {directory}")
        raise typer.Exit(1)
    print_raw(f"PASSED: seed {seed}")


def _run_under_load(cluster: ProxiedCluster, plan: list[Fault], duration_s: float) -> bool:
    """Run the plan under load, and wait for recovery. Returns True if there was no violation."""
    with ExitStack() as stack:
        if any(fault.kind is Kind.FILL for fault in plan):
            plan = _with_small_disk(cluster, plan, stack)
        sickness = None
        if any(fault.kind in SICK_DISKS for fault in plan):
            try:
                sickness = stack.enter_context(preloaded(cluster.directory, cluster.nodes))
            except CannotSicken as error:
                say(f"no disk will be sick: {error}")
                plan = [fault for fault in plan if fault.kind not in SICK_DISKS]
        cluster.start_all()
        say(f"{len(cluster.nodes)} nodes are up")
        has_three_nodes = all(len(nodes) == _COPIES for nodes in cluster.regions.values())
        target = msgspec.structs.replace(
            cluster.target(_TENANTS), has_safe_level=True, has_three_nodes=has_three_nodes
        )
        runner = PlanRunner(cluster, sickness)
        check_backup = stack.enter_context(running_follower(cluster))
        load = stack.enter_context(running_load(target, save_in=cluster.directory))
        monitor = LoadMonitor({"clients": load}, runner.describe_active)
        say("each line counts one second of the requests that Stele's client retries")
        monitor.run_step("faults are injected", lambda: runner.run_plan(plan, duration_s))

        def settle() -> None:
            cluster.wait_converged(RECOVERY_TIMEOUT_S)
            load.disruptions = [*cluster.stalls, *(done.disruption for done in runner.finished)]

        if passed := monitor.end(settle, _files_of(cluster)):
            check_backup()
        judgement = monitor.judgements["clients"]
        print_faults(runner.finished, load.history, judgement.stale_reads)
        print_stalls(cluster.stalls, load.history)
        print_guarantees(judgement)
        return passed


def _files_of(cluster: ProxiedCluster) -> Files:
    return Files(
        lambda: [*map(cluster.var.node_directory, cluster.nodes)],
        _ERASURE_DEADLINE_S,
        partial(_on_orphans, cluster),
    )


def _on_orphans(
    cluster: ProxiedCluster, node: Path, history: Sequence[Operation]
) -> list[Operation]:
    """Select the operations whose document is orphaned in a node's quarantine."""
    copies = cluster.view(node.name, "quarantine")["copies"]
    orphans = [UUID(copy["id"]).int for copy in copies if copy["state"] == "orphan"]
    secret, cluster_id = read_secret(cluster.var.secret_file), cluster.settings.cluster_id
    # A tenant's ids are stored under its mask.
    visible = {
        orphan ^ derive_tenant_id_xor_mask(secret, tenant)
        for orphan in orphans
        for tenant in ("", *_TENANTS)
    }

    def id_of(document: Document) -> int | None:
        if not document.has_key:
            return UUID(document.id).int if document.id else None
        raw_id = id_from_idempotency_key(bytes.fromhex(cluster_id), document.tenant, document.name)
        return int.from_bytes(raw_id)

    return [operation for operation in history if visible and id_of(operation.document) in visible]


def _with_small_disk(cluster: ProxiedCluster, plan: list[Fault], stack: ExitStack) -> list[Fault]:
    """Move the last node to a small disk. Returns the plan, without "fill" if mounting fails."""
    directory = cluster.var.node_directory(cluster.nodes[-1])
    original = directory.rename(directory.with_name("kept"))
    directory.mkdir(mode=0o700)
    try:
        stack.enter_context(small_disk(directory, _SMALL_DISK_BYTES))
    except CannotMount as error:
        say(f"no disk will be filled: {error}")
        plan = [fault for fault in plan if fault.kind is not Kind.FILL]
    shutil.copytree(original, directory, dirs_exist_ok=True)
    shutil.rmtree(original)
    return plan


if __name__ == "__main__":
    run("chaos", chaos)
