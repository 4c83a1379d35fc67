"""A scenario in which a cluster gains a region, and then retires its first one."""

import json
from collections.abc import Sequence
from functools import partial
from typing import Final

from scripts.kubernetes import clients
from scripts.kubernetes.lifecycle import succeeded
from scripts.kubernetes.release import NAME, Release, Setup, namespace, until
from scripts.stage.expect import expect
from scripts.stage.play import LoadMonitor
from scripts.stage.report import say
from scripts.stage.workload.history import Operation, documents_of

_REGION: Final = "us"


def _copy_identity(source: Release, target: Release) -> None:
    target.create("Secret", "identity", data=source.get("secret", f"{NAME}-cluster")["data"])


def _install_unmarked(old: Release, new: Release) -> None:
    """Install the new region as a founder, which would serve an empty store."""
    places = {"a": {"namespace": old.namespace}, _REGION: {"namespace": new.namespace}}
    new.submit({"region": _REGION, "regions": places, "existingSecret": "identity"})
    say(new.wait_for_log(f"set regions.{_REGION}.added=true"))
    expect(f"{NAME}-nodes" not in json.dumps(new.get("secrets")), "the pods get no files")


def _add(old: Release, new: Release) -> None:
    places = new.values["regions"] | {_REGION: {"namespace": new.namespace, "added": True}}
    before = old.uids()
    for release in (old, new):
        release.deploy(regions=places)
    old.wait_for_log(f"list the nodes of region {_REGION}")
    expect(old.uids() == before, "no node of the first region has restarted")


def _lose_secret(release: Release) -> None:
    release.kubectl("delete", "secret", f"{NAME}-cluster")
    until("the Secret is derived again", partial(release.secret, f"{NAME}-cluster"))
    release.restart(f"{NAME}-1")


def _retire(old: Release, new: Release) -> None:
    say(new.stele("region", "retire", "a", "--yes").strip())
    say(old.wait_for_log("Region a has left the cluster"))
    old.uninstall()
    new.deploy(regions={_REGION: new.values["regions"][_REGION]})


def _has_all(release: Release, written: Sequence[Operation]) -> bool:
    wrong = clients.wrong_documents(release, written)
    say(f"{wrong} of {len(documents_of(written)):,} documents are wrong in region {release.region}")
    return not wrong


def new_region(setup: Setup) -> bool:
    """Add a region to a release with default values, retire that release, and grow the new one."""
    with namespace("first", setup) as old, namespace("added", setup) as new:
        old.deploy(networkPolicy={"enabled": True})
        with clients.inside(old) as load:
            written, monitor = clients.write_ledger(old), LoadMonitor({"a": load})
            _copy_identity(old, new)
            monitor.run_step("us is not marked", partial(_install_unmarked, old, new))
            monitor.run_step("us is added", partial(_add, old, new))
            was_added = succeeded(monitor)
            written = [*written, *load.history]
        with clients.inside(new) as load:
            monitor = LoadMonitor({_REGION: load})
            monitor.run_step("a retires", partial(_retire, old, new))
            monitor.run_step("us loses its Secret", partial(_lose_secret, new))
            monitor.run_step("us: 3 to 4 nodes", partial(new.deploy, nodes=4))
            has_retired = succeeded(monitor)
        new.wait_until_healthy()
        return _has_all(new, written) and was_added and has_retired
