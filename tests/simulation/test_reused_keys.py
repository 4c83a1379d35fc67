"""Corner cases of reused keys that random histories have found."""

import asyncio

from docservice.keys import object_quorums, redis_quorums
from tests.simulation.clients import SimSession, id_of_key
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.conditions import Conditions
from tests.simulation.run import simulated

KEY = "the key"
REUSING = Conditions(reuses_deleted_keys=True)


@simulated()
async def test_session_that_deleted_a_key_reads_the_value_of_a_put_that_missed_the_delete(cluster):
    """Deleted keys are not reused here, but the put finds the document expired."""
    quorums, session = object_quorums(cluster.settings), SimSession()
    await cluster.put("a1", KEY, "first", quorums, ttl_s=10)
    cluster.cut_off("a1")
    await cluster.delete("a1", id_of_key(KEY), session=session)
    await asyncio.sleep(15)
    await cluster.put("a2", KEY, "second", quorums)
    await cluster.heal()
    found = await cluster.get("a2", KEY, quorums, session=session)
    assert found.stored_document.content == b"second"


@simulated(conditions=REUSING)
async def test_key_is_reusable_although_a_wrong_clock_dated_its_document_after_the_purge(cluster):
    quorums = redis_quorums(cluster.settings)
    await cluster.put("a1", KEY, "first", quorums)
    await cluster.take_key("a1", KEY)
    jump(cluster, 1000 * HOUR_S)
    await asyncio.sleep(NOTICED_S)
    await cluster.put("a1", KEY, "from the future", quorums)
    jump(cluster, -1000 * HOUR_S)
    await asyncio.sleep(NOTICED_S)
    await cluster.take_key("a1", KEY)
    await cluster.put("a1", KEY, "third", quorums)
