"""Runs the property tests of consistency and the exhaustive models: ``make consistency``.

This module is also the pytest plugin that names each check as it passes, and sums them up. Its
arguments are passed on to pytest.
"""

import os
import sys
from collections import Counter
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
#: By topic, the files in ``tests/unit`` whose Hypothesis tests are run.
PROPERTIES = {
    "Merging and encoding of records": (
        "kvnode/model/test_codec.py",
        "kvnode/model/test_generations.py",
        "kvnode/model/test_record_blind_tombstones.py",
        "kvnode/replica/test_replica.py",
        "kvnode/replica/test_replica_batch_merge.py",
    ),
    "Quorums, and placement on the ring": (
        "kvnode/coordinator/test_placement.py",
        "kvnode/coordinator/test_quorum.py",
    ),
    "Read-your-writes sessions": ("docservice/sessions/test_session.py",),
    "Elections of keys (Paxos)": ("kvnode/replica/test_key_voter.py",),
    "Hinted handoff and Merkle trees": (
        "kvnode/replica/test_hashtree.py",
        "kvnode/replica/test_hints.py",
    ),
    "Replication between regions": (
        "kvnode/replica/test_outbox.py",
        "kvnode/replica/test_watermarks.py",
        "kvnode/services/regions/test_shipping.py",
    ),
    "Purging of tombstones": (
        "kvnode/replica/test_lifecycle.py",
        "kvnode/replica/test_lifecycle_model.py",
        "kvnode/services/removal/test_stale_copies.py",
    ),
    "Gossip, leases and lost disks": (
        "kvnode/services/membership/test_lease_manager.py",
        "kvnode/state/test_cluster_state_incarnations.py",
        "kvnode/topology/test_membership.py",
    ),
}
_TOPICS = {f"tests/unit/{file}": topic for topic, files in PROPERTIES.items() for file in files}
_SCOPES = "Model of one key: every state of a scope"
_ABLATIONS = "Model of one key: finds a removed safeguard"
_LEASE_SCOPES = "Model of a lease: every state of a scope"
_LEASE_ABLATIONS = "Model of a lease: finds a removed rule"
_MODEL_TESTS = {
    "test_scope_has_only_accepted_losses_and_still_has_its_own": _SCOPES,
    "test_model_finds_the_fault_of_a_missing_safeguard": _ABLATIONS,
    "test_lease_serves_no_deleted_document_and_can_be_regained": _LEASE_SCOPES,
    "test_model_finds_the_fault_of_a_missing_lease_rule": _LEASE_ABLATIONS,
}
_OTHER = "Model of one key: other checks"


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Keep the properties, and put the model last."""
    model = [item for item in items if item.path.parent == TESTS / "model"]
    items[:] = [item for item in items if item.get_closest_marker("hypothesis")] + model


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_call(item):
    # An earlier import would come before pytest can rewrite the assertions of Hypothesis's plugin.
    from hypothesis.statistics import collector

    def count_examples(statistics):
        cases = statistics.get("generate-phase", {}).get("test-cases", [])
        item.user_properties.append(("examples", sum(case["status"] == "valid" for case in cases)))

    with collector.with_value(count_examples):
        return (yield)


def pytest_sessionstart(session):
    if not hasattr(session.config, "workerinput"):
        session.config.pluginmanager.register(_Reporter(session))


def _describe(node_id):
    """Return a test's topic, and its name in words."""
    file, name, *_ = node_id.split("::")
    function, _, case = name.removesuffix("]").partition("[")
    topic = _TOPICS.get(file) or _MODEL_TESTS.get(function, _OTHER)
    if topic in (_SCOPES, _LEASE_SCOPES):
        name = f'the model keeps its promises in the scope "{case}"'
    elif topic in (_ABLATIONS, _LEASE_ABLATIONS):
        name = f"the model finds the planted bug: {case}"
    return topic, name.removeprefix("test_").replace("_", " ").replace("[", " [")


class _Reporter:
    """Prints a line for each test in place of a dot, and then a table of the topics."""

    def __init__(self, session):
        self._session, self._finished = session, 0
        topics = (*PROPERTIES, *_MODEL_TESTS.values(), _OTHER)
        self._totals = {topic: Counter() for topic in topics}

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report):
        return (report.outcome, "", report.outcome.upper()) if report.when == "call" else None

    def pytest_runtest_logreport(self, report):
        if report.when != "call":
            return
        topic, name = _describe(report.nodeid)
        counts = Counter()
        for unit, count in report.user_properties:
            counts[unit] += count
        self._totals[topic].update(counts, **{report.outcome: 1})
        self._finished += 1
        result = _format_counts(counts) if report.passed else report.outcome.upper()
        terminal = self._session.config.pluginmanager.get_plugin("terminalreporter")
        terminal.write_line(
            f"{self._finished:3}/{self._session.testscollected} {result or 'passed':>16}  {name}"
        )

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.write_line(f"\n{'':44}{'passed':>8}{'checked on':>20}")
        for topic, totals in self._totals.items():
            if count := totals["passed"] + totals["failed"] + totals["skipped"]:
                passed = f"{totals['passed']}/{count}"
                line = f"{topic:44}{passed:>8}{_format_counts(totals):>20}"
                terminalreporter.write_line(line.rstrip(), red=bool(totals["failed"]))
        terminalreporter.write_line("")


def _format_counts(counts):
    return ", ".join(f"{counts[unit]:,} {unit}" for unit in ("examples", "states") if counts[unit])


if __name__ == "__main__":
    workers = f"--numprocesses={len(os.sched_getaffinity(0))}"
    options = ["-p", "tests.consistency", "-o", "console_output_style=classic", workers]
    paths = [str(TESTS.parent / path) for path in (*_TOPICS, "tests/model")]
    sys.exit(pytest.main([*options, "--maxschedchunk=2", *paths, *sys.argv[1:]]))
