"""Runs scenarios with many seeds, and prints how to reproduce a failure.

STELE_SEED=17 runs only that seed, STELE_SEEDS=200 runs 200 of them instead of each test's own few.
"""

import contextlib
import hashlib
import inspect
import os
from functools import update_wrapper

import pytest
from msgspec.structs import replace

from kvnode.topology.formats import WRAPPING_FORMAT
from kvnode.topology.ids import DocumentId
from tests.simulation import commands
from tests.simulation.admin import admin_api_of
from tests.simulation.checker import history
from tests.simulation.checker.checks import Violation, judge
from tests.simulation.checker.waits import judge_waits, recording_decisions
from tests.simulation.cluster import SimCluster, settings_of
from tests.simulation.conditions import USUAL, in_force
from tests.simulation.erasers import Erasers
from tests.simulation.key_operators import new_node_key
from tests.simulation.loop import Order, SimLoop
from tests.simulation.messages import messages
from tests.simulation.ports import START_MS

_EVENTS_SHOWN = 40
#: The last ones before a failure are enough to see its cause.
_MESSAGES_SHOWN = 80
#: How old the files of nodes are when a simulation starts.
DAY_S = 86_400.0


def each_seed(count):
    """Run a test with seeds 0..count-1, or with those that the environment names.

    CI runs a quarter of them, at least one, and ``make test-long`` the others.
    """
    if only := os.environ.get("STELE_SEED"):
        return pytest.mark.parametrize("seed", [int(only)])
    if many := os.environ.get("STELE_SEEDS"):
        return pytest.mark.parametrize("seed", range(int(many)))
    quick = max(1, count // 4)
    others = [pytest.param(seed, marks=pytest.mark.long) for seed in range(quick, count)]
    return pytest.mark.parametrize("seed", [*range(quick), *others])


def simulated(settings=None, *, seeds=1, conditions=USUAL):
    """Turn a coroutine into a test that gets a started cluster, and check its history afterwards.

    Args:
        seeds: The number of seeds to run (``each_seed``).
        settings, conditions: Values, or functions that derive them from the seed.
    """

    def decorate(scenario):
        def play(seed, *others, **named):
            of = [one(seed) if callable(one) else one for one in (settings, conditions)]
            simulate(
                lambda cluster: scenario(cluster, *others, **named), seed, of[0], conditions=of[1]
            )

        _, *others = inspect.signature(scenario).parameters.values()
        seed = inspect.Parameter("seed", inspect.Parameter.POSITIONAL_OR_KEYWORD)
        update_wrapper(play, scenario).__signature__ = inspect.Signature([seed, *others])
        return each_seed(seeds)(play)

    return decorate


def simulate(scenario, seed, settings=None, *, order=Order.PROCESSES, conditions=USUAL):
    """Run a scenario on a started cluster, then check its history.

    Returns:
        The cluster as the scenario left it; its loop is closed.

    Raises:
        Violation: an invariant was broken; its notes hold the document's timeline.
    """
    loop = SimLoop(seed, order=order)
    settings = settings or settings_of()
    if conditions.erasure_deadline_s is not None:
        lifecycle = replace(settings.lifecycle, erasure_deadline_s=conditions.erasure_deadline_s)
        settings = replace(settings, lifecycle=lifecycle)
    if conditions.reuses_deleted_keys:
        settings = replace(settings, documents=replace(settings.documents, reuse_deleted_keys=True))
    cluster = SimCluster(loop, replace(settings, secure=True) if conditions.erasures else settings)
    if conditions.erasures:
        cluster.erasers = Erasers(cluster)
    if conditions.tick_ms is not None:
        for machine in cluster.machines.values():
            machine.clock.coarsen(conditions.tick_ms)
    for node in cluster.nodes.values():
        node.serves_http = conditions.programs
        if conditions.unfinalized:
            node.create_database(WRAPPING_FORMAT - 1)
        chance = loop.stream(f"node keys/{node.name}")
        if chance.random() < conditions.own_keys_share:
            node.own_keys = [new_node_key(chance)]
        if conditions.secure:
            node.secure(START_MS / 1000 - DAY_S)

    async def main():
        await cluster.start()
        await scenario(cluster)

    with (
        commands.in_virtual_time(loop),
        admin_api_of(cluster),
        contextlib.closing(loop),
        in_force(conditions),
        recording_decisions(loop.time) as decisions,
    ):
        try:
            try:
                loop.run(main())
            finally:
                # The report of a failed scenario shows these too.
                cluster.watch.violations += cluster.secrets.judge()
            name_the_unnamed(cluster)
            cluster.watch.violations += judge(cluster.operations(), cluster.watch)
            cluster.watch.violations += judge_waits(
                cluster.requests(), decisions, loop.network, cluster.watch.exempt
            )
            _raise_first(cluster)
            for sequel in cluster.sequels:
                sequel()
                _raise_first(cluster)
        except BaseException as error:
            for note in [f"conditions: {conditions}", *report(cluster, error)]:
                error.add_note(note)
            raise
    return cluster


def _raise_first(cluster):
    if cluster.watch.violations:
        raise cluster.watch.violations[0]


def name_the_unnamed(cluster):
    """Fill in the document id of creates whose client got no response."""
    for operation in cluster.history:
        if operation.document_id is None and operation.content is not None:
            operation.document_id = cluster.watch.contents.get(operation.content.encode())


def report(cluster, error):
    """Format the report of a failed run. The earliest violation leads, as it may cause the rest."""
    loop, settings = cluster.loop, cluster.settings
    configuration = [
        ", ".join(f"{node.id} in {node.zone}" for node in settings.node),
        f"features: {', '.join(sorted(cluster.features)) or 'those of the test'}",
        f"callbacks in the order {loop.order.name}",
        *map(str, (settings.replication, settings.hints)),
        *map(str, (settings.antientropy, settings.lifecycle)),
    ]
    notes = ["\n".join(["configuration:", *configuration])]
    # The timeline tells more about these.
    if not isinstance(error, Violation):
        notes.append("\n".join(["last events:", *loop.trace.recent[-_EVENTS_SHOWN:]]))
    test = os.environ.get("PYTEST_CURRENT_TEST", "").split(" ")[0].split("[")[0]
    if test:
        notes.insert(0, f"replay: STELE_SEED={loop.seed} .venv/bin/pytest '{test}'")
    violations = cluster.watch.violations
    notes += [f"broken: {violation}" for violation in violations]
    for violation in [error, *violations]:
        if isinstance(violation, Violation) and violation.document_id is not None:
            until_s = _seen_s(cluster, violation)
            notes.append(timeline(cluster, violation.document_id, until_s))
            break
    else:
        faults = [f"{fault.at_s:.4f} {fault.what}" for fault in cluster.faults]
        notes.append("\n".join(["faults:", *faults]))
    return notes


def digest(cluster):
    """A digest of everything that clients, disks, logs and faults have seen, with the times.

    It does not depend on how the code is arranged: two versions with equal digests behave alike.
    """
    found = hashlib.sha256()
    for operation in cluster.requests():
        said = str(operation)
        if isinstance(operation.answer, Exception):  # whose words may be put better
            said = said.replace(str(operation.answer), "")
        found.update(f"{said} {operation.document_id}\n".encode())
    for document_id, commits in cluster.watch.commits.items():
        for commit in commits:
            line = f"{document_id.hex()} {commit.at_s} {commit.machine} {commit.what}\n"
            found.update(line.encode())
    for name, machine in cluster.machines.items():
        found.update("".join(f"{name} {line.at_s} {line.event}\n" for line in machine.log).encode())
    found.update("".join(f"{fault.at_s} {fault.what}\n" for fault in cluster.faults).encode())
    return found.hexdigest()[:16]


def _seen_s(cluster, violation):
    """When a violation was seen, or when the last operation that it names got its answer."""
    if violation.at_s is not None:
        return violation.at_s
    named = [op.answered_s for op in cluster.requests() if str(op) in str(violation)]
    return max([at_s for at_s in named if at_s is not None], default=cluster.loop.time())


def timeline(cluster, document_id, until_s):
    """All operations on a document, and all commits of it, with the messages up to a time."""
    commits = cluster.watch.commits.get(DocumentId(document_id), [])
    events = [(commit.at_s, f"{commit.machine} commits {commit.what}") for commit in commits]
    events += [(fault.at_s, fault.what) for fault in cluster.faults]
    sent = [one for one in messages(cluster, document_id) if one[0] <= until_s]
    events += sent[-_MESSAGES_SHOWN:]
    owners = ", ".join(cluster.owners(document_id))
    head = f"timeline of {document_id.hex()}, owned by {owners}:"
    operations = [*cluster.operations(), *cluster.secrets.history]
    return history.timeline(head, document_id, operations, events)
