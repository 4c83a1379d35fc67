"""Upgrades a cluster of an earlier release under load, rolls it back, and upgrades it again.

If this tree has a newer format than that release, the script also checks what finalizing enables
and forbids, and that keys which the release has blocked recover. Run it with
``make upgrade-check``; it needs the git history.
"""

import base64
import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Final

import typer
from msgspec.structs import replace

from kvnode.topology.formats import NEWEST_FORMAT
from scripts.command import run
from scripts.stage.cluster import REUSE_CONFIG, Answer, ClusterError, redis_config
from scripts.stage.expect import expect
from scripts.stage.final import Files
from scripts.stage.load import Load, idle_load
from scripts.stage.mixed import TIMEOUT_S, MixedCluster
from scripts.stage.play import LoadMonitor
from scripts.stage.releases import RELEASES, Environment, Release, install_release
from scripts.stage.report import print_raw, say
from scripts.stage.workload import kinds
from scripts.stage.workload.history import Document, Effect, Result
from scripts.stage.workload.process import SendEach, Start
from scripts.stage.workload.requests import new_document
from scripts.stage.workload.target import Target

_NEW: Final = os.environ
#: The clients' pause between rounds leaves CPU time for the nodes that restart.
_PAUSE_S: Final = 1.0
_ERASURE_DEADLINE_S: Final = 5
#: The settings for the complete workload. Release 0.1 rejects them.
_CONFIG: Final = f"{redis_config(3)}[lifecycle]\nerasure_deadline_s = {_ERASURE_DEADLINE_S}\n"
_LARGE_CONFIG: Final = "[documents]\ncontent_bytes_max = 100000\n"
_BLOCKED_KEYS: Final = 16

_Steps = dict[str, Callable[[], object]]


def _send_format_5_requests(cluster: MixedCluster, node: str, *, large: bool) -> dict[str, Answer]:
    """Send one request for each feature that needs format 5.

    Args:
        large: Whether the node has the settings of ``_LARGE_CONFIG``.
    """
    send, path = partial(cluster.request, node), "/documents"
    first, second = (send("POST", f"{path}?w=quorum", {"content": "x"}).json["id"] for _ in "12")
    binary = {"content": base64.b64encode(b"\xff\x00").decode(), "encoding": "base64"}
    return {
        "erase": send("DELETE", f"{path}/{first}?erase=true"),
        "take": send("POST", f"{path}/{second}/take"),
        "binary content": send("POST", path, binary),
        "attributes": send("POST", path, {"content": "x", "attributes": {"media_type": "a/b"}}),
        **({"large content": send("POST", path, {"content": "x" * 50_000})} if large else {}),
    }


def _send_format_6_requests(cluster: MixedCluster, node: str, **_: bool) -> dict[str, Answer]:
    """Send the requests that need format 6. The workload's checker judges its changes to keys."""
    send, document = partial(cluster.request, node), {"content": "x", "subjects": ["upgrade"]}
    return {
        "subjects": send("POST", "/documents?w=quorum", document),
        "erasing a subject": send("POST", "/subjects/erase", {"subject": "upgrade"}),
    }


#: The requests that are rejected until a format is finalized.
_NEW_REQUESTS_BY_FORMAT: Final[dict[int, Callable[..., dict[str, Answer]]]] = {
    5: _send_format_5_requests,
    6: _send_format_6_requests,
}


def _send_new_requests(
    cluster: MixedCluster, release: Release, node: str, *, large: bool
) -> dict[str, Answer]:
    """Send the requests of all formats that are newer than a release."""
    return {
        name: answer
        for number, send in _NEW_REQUESTS_BY_FORMAT.items()
        if number > release.format
        for name, answer in send(cluster, node, large=large).items()
    }


def _expect_rejected(answers: dict[str, Answer]) -> None:
    for name, (status, _, body) in answers.items():
        has_remedy = status == 409 and b"stele upgrade finalize" in body
        expect(has_remedy, f"{name} is rejected before finalizing, not {status} {body!r}")


def _block_keys(cluster: MixedCluster, load: Load, old: Environment) -> list[Document]:
    """Block keys as release 0.2 does when it rejects a SET NX because a region is down."""
    if obstacle := kinds.SET_NX.needs.unmet_by(load.target) or (
        kinds.OTHER_REGION.needs.unmet_by(load.target)
    ):
        print_raw(f"NOT CHECKED ({obstacle}): the recovery of blocked keys")
        return []
    keys = [new_document(load.target.tenants[0], "a", has_key=True) for _ in range(_BLOCKED_KEYS)]
    cluster.stop(*cluster.regions["b"])
    sent = load.run(SendEach(kinds.SET_NX.name, keys, once=True))
    for node in cluster.regions["b"]:
        cluster.spawn(node, old)
    cluster.wait_converged(TIMEOUT_S)
    for kind in (kinds.SET_NX, kinds.GET_BY_KEY):
        sent += load.run(SendEach(kind.name, keys, once=True))
    usable = {operation.document.name for operation in sent if operation.result is Result.OK}
    blocked = [key for key in keys if key.name not in usable]
    expect(len(blocked) > 1, f"the old release blocks some of {len(keys)} keys")
    say(f"{len(blocked)} of {len(keys)} keys are blocked: they can be neither read nor set")
    return blocked


def _expect_recovered(load: Load, blocked: Sequence[Document]) -> None:
    stored = {
        operation.document.name
        for operation in load.history
        if operation.effect is Effect.CREATE and operation.result is Result.OK
    }
    recovered = sum(key.name in stored for key in blocked)
    expect(recovered == len(blocked), f"all {len(blocked)} blocked keys recover, not {recovered}")
    say(f"all {recovered} blocked keys have recovered")


def _expect_finalize_rejected(cluster: MixedCluster, reason: str) -> None:
    output = cluster.stele("upgrade", "finalize", exit_code=1).stdout
    expect(reason in output, f"finalizing is rejected with {reason!r}, not {output!r}")
    print_raw(output.rstrip())


def _upgrade_with_early_finalize(cluster: MixedCluster, release: Release) -> None:
    first = [nodes[0] for nodes in cluster.regions.values()]
    rest = [node for node in cluster.nodes if node not in first]
    _expect_finalize_rejected(cluster, f"Older release on {', '.join(cluster.nodes)}")
    cluster.roll(_NEW, *first)
    _expect_rejected(_send_new_requests(cluster, release, first[0], large=False))
    _expect_finalize_rejected(cluster, f"Older release on {', '.join(rest)}")
    cluster.roll(_NEW, *rest)


def _finalize(cluster: MixedCluster) -> None:
    for command in ("status", "finalize"):
        print_raw(cluster.stele("upgrade", command).stdout.rstrip())


def _finalize_new_format(cluster: MixedCluster, release: Release, load: Load) -> None:
    """Finalize, at first with a node down. The new format's requests work only afterwards."""
    node = cluster.nodes[-1]
    cluster.stop(node)
    _expect_finalize_rejected(cluster, f"No connection to {node}")
    with cluster.additional_settings(_LARGE_CONFIG):
        cluster.spawn(node, _NEW)
        cluster.wait_connected(TIMEOUT_S)
    _expect_rejected(_send_new_requests(cluster, release, node, large=True))
    _finalize(cluster)
    load.note_finalized(cluster.var.settings().http)
    for name, (status, _, body) in _send_new_requests(cluster, release, node, large=True).items():
        expect(status < 300, f"{name} works after finalizing, not {status} {body!r}")


def _expect_locked_out(cluster: MixedCluster, old: Environment) -> None:
    """Check that the old release can neither open finalized data nor join with an empty disk."""
    cluster.stop("a2")
    start = cluster.var.log_file("a2").stat().st_size
    expect(cluster.spawn("a2", old).wait(TIMEOUT_S), "the old release fails on finalized data")
    print_raw(cluster.wait_for_log("a2", f"format version {NEWEST_FORMAT}", start))
    cluster.replace_disk("a2", old)
    start = cluster.var.log_file("a2").stat().st_size
    cluster.spawn("a2", old)
    print_raw(cluster.wait_for_log("a2", "stele upgrade finalize", start))
    cluster.roll(_NEW, "a2")
    formats = {node["format"] for node in cluster.view("a2", "upgrade")["nodes"]}
    expect(formats == {NEWEST_FORMAT}, f"all nodes use format {NEWEST_FORMAT}, not {formats}")


def _idle_load(target: Target) -> AbstractContextManager[Load]:
    return idle_load(replace(target, consistency="quorum", pause_s=_PAUSE_S))


def _run_under_load(
    cluster: MixedCluster, load: Load, steps: _Steps, blocked: Sequence[Document] = ()
) -> bool:
    """Run steps under load. Returns True if no retryable request and no check failed.

    Args:
        blocked: Keys that must recover. SET NX sets half of them, and the final checks set the
            others with POST.
    """

    def settle() -> None:
        load.run(SendEach(kinds.SET_NX.name, list(blocked[::2])))
        cluster.wait_converged(TIMEOUT_S)

    files = Files(lambda: [*map(cluster.var.node_directory, cluster.nodes)], _ERASURE_DEADLINE_S)
    load.run(Start())
    monitor = LoadMonitor({"clients": load})
    for name, action in steps.items():
        monitor.run_step(name, action)
    passed = monitor.end(settle, files) and not monitor.failures
    if blocked:
        _expect_recovered(load, blocked)
    return passed


def _upgrade(cluster: MixedCluster, release: Release, old: Environment) -> bool:
    """Create a cluster of ``release``, and upgrade it. Returns True if the clients saw no error."""
    # Tenants need a secure cluster. Release 0.1 covers connections without TLS.
    tenants = ("shop", "bank") if release.version >= (0, 2) else ()
    cluster.create(old, secure=bool(tenants))
    say(f"a cluster of {release.commit} is running: {', '.join(cluster.nodes)}")
    steps: _Steps = {
        "upgrade": partial(cluster.roll, _NEW, *cluster.nodes),
        "rollback": partial(cluster.roll, old, *cluster.nodes),
        "second upgrade": partial(cluster.roll, _NEW, *cluster.nodes),
        "finalize": partial(_finalize, cluster),
    }
    with _idle_load(replace(cluster.target(tenants), release=release.version)) as load:
        if release.format == NEWEST_FORMAT:
            return _run_under_load(cluster, load, steps)
        steps |= {
            "upgrade": partial(_upgrade_with_early_finalize, cluster, release),
            "finalize": partial(_finalize_new_format, cluster, release, load),
            "old release locked out": partial(_expect_locked_out, cluster, old),
        }
        if not _run_under_load(cluster, load, steps, _block_keys(cluster, load, old)):
            return False
    say("restarting the cluster, for a load that also uses the new format")
    cluster.stop(*cluster.nodes)
    with cluster.additional_settings(_CONFIG + REUSE_CONFIG):
        cluster.start_all(_NEW)
        restart = partial(cluster.roll, _NEW, *cluster.regions["a"])
        with _idle_load(cluster.target(tenants)) as load:
            return _run_under_load(cluster, load, {"restart": restart})


def _check_upgrade_from(release: Release, regions: int, builds: Path | None) -> bool:
    with TemporaryDirectory(prefix="stele-upgrade-") as name:
        say(f"building {release.commit}")
        old = install_release(release, builds or Path(name))
        config = _CONFIG if release.version >= (0, 2) else ""
        with closing(MixedCluster(Path(name), regions=regions, config=config)) as cluster:
            return _upgrade(cluster, release, old)


def main(
    commits: Annotated[
        list[str] | None,
        typer.Argument(help=f"Releases to upgrade from (default: all): {', '.join(RELEASES)}."),
    ] = None,
    regions: Annotated[int, typer.Option(min=1, max=2, help="Number of regions.")] = 2,
    releases: Annotated[
        Path | None, typer.Option(help="Directory that caches the built releases.")
    ] = None,
) -> None:
    """Test a rolling upgrade from earlier releases, and a rollback."""
    if unknown := [commit for commit in commits or () if commit not in RELEASES]:
        raise typer.BadParameter(f"there is no release {unknown[0]}; see --help.")
    for commit in commits or RELEASES:
        try:
            passed = _check_upgrade_from(RELEASES[commit], regions, releases)
        except ClusterError as error:
            typer.echo(f"upgrade-check: {error}", err=True)
            passed = False
        say(f"upgrade from {commit}: {'passed' if passed else 'FAILED'}")
        if not passed:
            raise typer.Exit(1)


if __name__ == "__main__":
    run("upgrade-check", main)
