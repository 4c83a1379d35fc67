"""A search finds each read, or says what it could not see."""

import bz2
import gzip
import itertools
import json
import lzma
import random
import tempfile
import zlib
from compression import zstd
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cluster.access_search.files import search_files
from cluster.access_search.selection import Selection
from cluster.access_search.verdict import judge
from kvnode.access_log import Access, AccessLog, Actor, Trail
from kvnode.views.access_log import AccessLogState
from tests.support.access_logs import HASHER, hash_of_subject
from tests.unit.cluster.access_search.formats import WRAPPERS

COMPRESSORS = (
    bytes,
    gzip.compress,
    bz2.compress,
    lambda data: lzma.compress(data, preset=0),
    zstd.compress,
)
#: None stands for a file that cannot be opened.
UNREADABLE = (
    lambda _: None,
    lambda data: data.decode().encode("utf-16"),
    zlib.compress,
    *(lambda data, compress=compress: compress(data)[:-12] for compress in COMPRESSORS[1:]),
)
#: For each node, the number of reads in each of its runs.
plans = st.dictionaries(
    st.sampled_from(["a1", "a2"]), st.lists(st.integers(0, 3), min_size=1, max_size=3), min_size=1
)
seeded = st.integers().map(random.Random)
#: Scattered lines, or consecutive ones, which may be a whole run.
positions = st.sets(st.integers(0, 20), max_size=6) | st.builds(range, *[st.integers(0, 12)] * 2)


class History:
    """Nodes that serve reads of Ann's data, and cannot write the lines at the positions ``lost``.

    Each node's last run is still running.
    """

    def __init__(self, plan, lost=()):
        self.texts, self.members, self.lost = [], {}, lost
        clock = SimpleNamespace(now_ms=itertools.count(1_800_000_000_000, 7).__next__)
        entropy = SimpleNamespace(random_bytes=random.Random(0).randbytes)
        access = Access(bytes(16), (HASHER.stored_hash_of_subject("shop", "ann"),))
        for node, runs in plan.items():
            for incarnation, count in enumerate(runs, 1):
                log = AccessLog(self, HASHER, node, clock, entropy)
                log.mark("start", incarnation)
                for _ in range(count):
                    log.write(Actor("http", "::1", "crm"), Trail("read", "shop", [access]), "ok")
                if incarnation < len(runs):
                    log.mark("stop", incarnation)
                self.members[node] = log.state()
        self.reads = [line for line in map(json.loads, self.texts) if line["op"] == "read"]

    def append(self, line):
        self.texts.append(line.decode().strip())
        return int(len(self.texts) - 1 in self.lost)

    def kept(self, omitted=()):
        return [text for at, text in enumerate(self.texts) if at not in {*self.lost, *omitted}]


def ship(texts, rng):
    """Repeat, wrap and shuffle the lines, and rotate them into compressed files."""
    texts = texts + rng.sample(texts, len(texts) // 4)
    files = [b""] * rng.randint(1, 3)
    for text in rng.sample(texts, len(texts)):
        files[rng.randrange(len(files))] += f"{rng.choice([*WRAPPERS.values()])(text)}\n".encode()
    return [rng.choice(COMPRESSORS)(file) for file in files]


def search(contents, members, tenant="shop", by=None, subject="ann"):
    selection = Selection(tenant, subject=hash_of_subject(subject, tenant), by=by)
    with tempfile.TemporaryDirectory() as directory:
        files = [Path(directory, f"access.log.{at}") for at in range(len(contents))]
        for file, content in zip(files, contents, strict=True):
            if content is not None:
                file.write_bytes(content)
        hash_in = partial(hash_of_subject, subject)
        with search_files(files, selection, HASHER.key_id, hash_in) as (evidence, matches):
            return SimpleNamespace(**judge(evidence, members)._asdict(), operations=[*matches()])


def plain(texts):
    return ["\n".join(texts).encode()]


def times(verdict):
    return [found.fields.timestamp for found in verdict.operations]


@given(plans, seeded)
def test_complete_logs_show_every_read_and_raise_no_alarm(plan, rng):
    history = History(plan)
    files = ship(history.texts, rng)
    verdict = search(files, history.members)
    assert times(verdict) == [read["timestamp"] for read in history.reads]
    assert (verdict.losses, len(verdict.warnings)) == ([], int(not history.reads))
    assert [period.process for period in verdict.periods] == sorted(plan)
    assert search(files, None).losses == []


@given(plans, positions, positions, seeded)
@example({"a1": [0, 1, 0]}, {2, 3, 4}, set(), random.Random(0))
def test_each_read_is_found_or_the_verdict_says_that_it_could_not_be_seen(plan, lost, omitted, rng):
    history = History(plan, lost)
    kept = [*map(json.loads, history.kept(omitted))]
    members = rng.choice([history.members, dict.fromkeys(plan)])
    verdict = search(ship(history.kept(omitted), rng), members)
    assert times(verdict) == [line["timestamp"] for line in kept if line["op"] == "read"]
    for read in (read for read in history.reads if read not in kept):
        node, time = read["node"], read["timestamp"]
        periods = [period for period in verdict.periods if period.process == node]
        assert not any(period.since <= time <= period.until for period in periods)
        is_run_known = any(line["run"] == read["run"] for line in kept)
        # The start of the first period says that earlier runs were not searched.
        if is_run_known or not periods or time > periods[0].since:
            assert any(f" {node}" in f" {text}" for text in verdict.losses + verdict.warnings)
        if is_run_known and periods[0].since < time < periods[-1].until:
            assert any(f" {node} " in text for text in verdict.losses)


@given(plans, st.sampled_from(UNREADABLE), seeded)
def test_an_unreadable_file_is_a_loss_and_the_others_are_still_searched(plan, spoil, rng):
    history = History(plan)
    verdict = search([spoil(*plain(history.texts)), *ship(history.texts, rng)], history.members)
    assert len(verdict.operations) == len(history.reads)
    assert {"access.log.0" in loss for loss in verdict.losses} == {True}


@pytest.mark.parametrize(
    ("plan", "lost", "omitted", "is_loss", "message"),
    [
        ({"a1": [2, 0]}, {2, 3}, (), True, "no stop line"),
        ({"a1": [2]}, {2}, (), True, "a1 has failed to write lines after"),
        ({"a1": [2]}, {0, 1}, (), True, "the first 2 lines"),
        ({"a1": [0, 1]}, {2, 3}, (), True, "failed to write lines since its last start"),
        ({"a1": [2]}, (), {0, 1}, False, "the first 2 lines"),
        ({"a1": [2]}, (), {2}, False, "1 line that a1 has written after"),
        ({"a1": [0, 1]}, (), {2, 3}, False, "no line of a1 since its last start"),
        ({"a1": [0, 1, 0]}, {2, 3, 4}, (), False, "lack 1 run of a1"),
        ({"a1": [0], "a2": [1]}, (), {1, 2}, False, "no line of a2"),
        ({"docservice-80": [1, 1]}, (), {2}, False, "may have served later requests"),
    ],
)
def test_only_evidence_of_lost_lines_fails_a_search(plan, lost, omitted, is_loss, message):
    history = History(plan, lost)
    verdict = search(plain(history.kept(omitted)), history.members)
    [limit] = [text for text in verdict.losses + verdict.warnings if "spelling" not in text]
    assert message in limit
    assert bool(verdict.losses) == is_loss


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tenant": ""}, "also have tenant shop"),
        ({"tenant": "shpo"}, "tenant shpo, which has no line; the files also have tenant shop"),
        ({"by": "cmr"}, "named cmr (found: crm)"),
        ({"members": {"a2": AccessLogState(HASHER.key_id)}}, "is off on a2"),
        ({"members": {"a1": AccessLogState("other", "other-run", 9, 9)}}, "--cluster"),
        ({"members": None}, "--cluster"),
    ],
)
def test_a_search_in_the_wrong_place_gets_a_warning(options, message):
    history = History({"a1": [1]})
    verdict = search(plain(history.texts), **{"members": history.members} | options)
    assert message in verdict.warnings[0]
    assert verdict.losses == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tenant": ""}, "2 lines name this subject in tenant shop; pass --tenant shop"),
        ({"tenant": "shpo"}, "2 lines name this subject in tenant shop; pass --tenant shop"),
        ({"by": "job"}, "2 lines name this subject, but none is from job"),
        ({"subject": "Ann"}, "no line in the covered periods names this subject"),
    ],
)
def test_an_empty_result_explains_itself(options, message):
    history = History({"a1": [2]})
    assert message in search(plain(history.texts), history.members, **options).warnings[-1]
