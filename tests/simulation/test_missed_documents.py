"""Takes, deletes and reads are correct although some replicas have missed a key's document."""

import asyncio

import pytest

from docservice.consistency import DEFAULT_CONSISTENCY
from docservice.keys import object_quorums
from docservice.outcomes import SessionUnreachable
from tests.simulation.clients import SimSession
from tests.simulation.convergence import level
from tests.simulation.run import simulated
from tests.simulation.support.elections import Key

#: A TTL of one second has passed on every clock by then, and lost links have been noticed.
EXPIRED_S = 6.0


def at(cluster, level_name):
    return object_quorums(cluster.settings, DEFAULT_CONSISTENCY._replace(consistency=level_name))


@simulated()
async def test_take_reports_no_older_document_than_its_session_has_set(cluster):
    key, session = Key(cluster), SimSession()
    cluster.cut_off("a3")
    await cluster.put("a1", key.name, "first", at(cluster, "quorum"), ttl_s=1)
    await asyncio.sleep(EXPIRED_S)
    await cluster.put("a3", key.name, "second", at(cluster, "one"), session=session)
    with pytest.raises(SessionUnreachable):
        await key.take("a1", session=session)
    await cluster.heal()
    await level(cluster)
    assert await key.take("a1", session=session) == "second"
