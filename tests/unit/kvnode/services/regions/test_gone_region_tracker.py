"""Which nodes may communicate as regions are declared gone and back, checked against a model."""

from random import Random
from types import SimpleNamespace

import pytest

from kvnode.errors import AdminRequestRefused
from kvnode.rpc.operations import Op
from kvnode.rpc.request_types import REGION_STATE_COUNTER_MAX
from kvnode.rpc.response_types import DONE
from kvnode.services.regions.gone_region_tracker import GoneRegionTracker
from kvnode.state.region_states import RegionStates
from kvnode.topology.ids import NodeId
from tests.support.context import context_of
from tests.support.handcranked import HandCrankedLoop
from tests.support.replicas import memory_engine
from tests.support.rings import rings_with
from tests.support.wire import fields_of

A1, A2, B1, B2, C1 = [NodeId(name) for name in ("a1", "a2", "b1", "b2", "c1")]
REGION_OF = {node: node[0] for node in (A1, A2, B1, B2, C1)}


class Links:
    def __init__(self):
        loop = HandCrankedLoop()
        engine = memory_engine(loop)
        self.states = RegionStates(engine, "a", ["b", "c"])
        self.done = []
        outbox = SimpleNamespace(
            remove_region=lambda region: self.done.append(("gone", region)),
            resume_region=lambda region: self.done.append(("back", region)),
            skip_all_entries_and_repair=lambda: None,
        )
        transport = SimpleNamespace(
            apply_peer_bans=lambda: self.done.append(("review",)),
            broadcast=lambda op, fields, _, only: self.done.append(
                (op, fields_of(op, fields), only)
            ),
            idle_peers=SimpleNamespace(reconnect_all=lambda: self.done.append(("link all",))),
        )
        self.links = GoneRegionTracker(
            context_of(
                A1,
                node_state=SimpleNamespace(region_states=self.states),
                replica=SimpleNamespace(
                    outbox=outbox, hints=SimpleNamespace(target_nodes_with_stats=list)
                ),
                rings=rings_with({"a": [(A1, A2)], "b": [(B1, B2)], "c": [(C1,)]}),
                transport=transport,
                clock=loop,
                log=SimpleNamespace(warning=lambda *_, **__: None),
            ),
            fence_all=lambda: self.done.append(("fence",)),
        )

    def what_was_done(self):
        done, self.done = self.done, []
        return done


def _expected(words, heard):
    """Return the expected actions: adopt each higher state counter, then notify all peers."""
    done = []
    for region, word in heard.items():
        if word > words.get(region, 0):
            words[region] = word
            if region == "a":
                done.append(("fence",))
            elif not region.endswith("/return"):
                done.append(("gone" if word % 2 else "back", region))
    told = [[region, word] for region, word in sorted(words.items())]
    return [*done, (Op.STANDING, [told], None), ("link all",)] if done else []


@pytest.mark.parametrize("seed", range(6))
def test_region_states_determine_which_peers_may_communicate(seed):
    random, at = Random(seed), Links()
    words = {}
    told = {}
    for _ in range(150):
        peer, deed = random.choice([A2, B1, B2, C1]), random.random()
        if deed < 0.2:
            at.links.send_region_states_to_new_peer(peer)
            told.pop(peer, None)
            known = [[region, word] for region, word in sorted(words.items())]
            assert at.what_was_done() == ([(Op.STANDING, [known], peer)] if words else [])
        elif deed < 0.8:
            heard = {
                region: max(1, words.get(region, 0) + random.choice([-1, 0, 0, 0, 1]))
                for region in random.sample("abc", random.randrange(4))
            }
            if random.random() < 0.6:
                heard = dict(words)
            replied = []
            connection = SimpleNamespace(reply=lambda *answer: replied.append(answer))  # noqa: B023
            rows = [list(one) for one in heard.items()]
            at.links.handlers()[Op.STANDING](connection, 5, 1.0, [peer, rows])
            assert replied == [(5, DONE, 0)]
            told[peer] = heard
            assert at.what_was_done() == [*_expected(words, heard), ("review",)]
        else:
            region, gone = random.choice("bc"), random.random() < 0.5
            if gone and words.get("a", 0) % 2:
                with pytest.raises(AdminRequestRefused, match="gone, because its own region"):
                    at.links.declare_region_state(region, gone=gone)
                continue
            at.links.declare_region_state(region, gone=gone)
            changes = gone != bool(words.get(region, 0) % 2)
            declared = {region: words.get(region, 0) + 1}
            if not gone:
                # The later stages of a return have their own tests, which need a whole cluster.
                declared[f"{region}/return"] = 2 * declared[region]
            expected = _expected(words, declared) if changes else []
            assert at.what_was_done() == expected + [("review",)] * changes
        assert at.states.state_counters == words
        for one in (A2, B1, B2, C1):
            regions = {"a", REGION_OF[one]}
            same = all(told.get(one, {}).get(it, 0) == words.get(it, 0) for it in regions)
            may_communicate = same and not any(words.get(it, 0) % 2 for it in regions)
            assert (
                at.links.may_communicate(one)
                == at.links.accepts_requests_from(one)
                == may_communicate
            )
            assert at.links.peer_agrees_on_region_states(one) == (told.get(one, {}) == words)
        taking_part = [one for one in (A2, B1, B2, C1) if not words.get(REGION_OF[one], 0) % 2]
        if words.get("a", 0) % 2:
            taking_part.insert(0, A2)
        unaware = [one for one in taking_part if told.get(one, {}) != words]
        assert at.links.nodes_with_outdated_region_states == unaware
        assert at.links.accepts_requests_from("a client")


def test_only_other_known_regions_can_be_declared_gone():
    at = Links()
    with pytest.raises(AdminRequestRefused, match="there is no region x; the regions are a, b, c"):
        at.links.declare_region_state("x", gone=True)
    with pytest.raises(AdminRequestRefused, match=r"a1 can't declare its own region \(a\) gone"):
        at.links.declare_region_state("a", gone=True)
    at.links.declare_region_state("a", gone=False)
    assert at.what_was_done() == []


def hear(at, peer, *rows):
    connection = SimpleNamespace(reply=lambda *_: None)
    at.links.handlers()[Op.STANDING](connection, 5, 1.0, [peer, list(rows)])


@pytest.mark.parametrize(
    "row",
    [
        ["", 1],
        [5, 1],
        ["x" * 33, 1],
        ["b", 0],
        ["b", -1],
        ["b", REGION_STATE_COUNTER_MAX + 1],
        ["b", "1"],
    ],
)
def test_rejects_invalid_region_state(row):
    at = Links()
    with pytest.raises(ValueError, match="Expected"):
        hear(at, B1, ["c", 1], row)
    assert at.states.state_counters == {}
    hear(at, B1, ["c", REGION_STATE_COUNTER_MAX])
    assert at.states.state_counters == {"c": REGION_STATE_COUNTER_MAX}


def test_node_stores_the_gossiped_state_of_a_region_that_is_not_in_its_configuration():
    """The region was declared gone and removed before this node joined.

    Regression: links broke, and purges were blocked.
    """
    at = Links()
    lost = "lost" * 8
    hear(at, A2, [lost, 1], ["c", 1])
    assert at.states.state_counters == {lost: 1, "c": 1}
    assert at.links.peer_agrees_on_region_states(A2)
    assert at.links.may_communicate(A2)
    assert at.states.gone_regions == ["c"]
    assert [one for one in at.what_was_done() if one[0] == "gone"] == [("gone", "c")]
