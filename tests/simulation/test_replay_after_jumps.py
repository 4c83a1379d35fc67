"""A receipt that was issued while all clocks were ahead erases no later document when replayed."""

import asyncio
from unittest.mock import patch

import msgspec
import pytest

from cluster.admin.erasure import ErasureClient
from cluster.erasure import driver, output, replay
from cluster.errors import CommandError
from kvnode.topology.ids import format_document_id
from kvnode.views.erasure_targets import DocumentTarget, SubjectTarget
from tests.simulation.admin import run_command
from tests.simulation.clients import id_of_key
from tests.simulation.clocks import HOUR_S, NOTICED_S, jump
from tests.simulation.run import simulated
from tests.simulation.support.erasure import DEADLINE_S, erasing, keep_old_values
from tests.simulation.support.erasure_orders import create, holders

_JUMP_S = 5 * HOUR_S
#: Longer than any allowance for clock skew.
_LATER_S = 20.0


def _run(erasure):
    erasure.run(_LATER_S, lambda *_: None)
    return msgspec.json.encode(output.receipt_as_json(erasure.build_receipt(), []))


def _erase(view, target, _):
    erasure = driver.Erasure(ErasureClient(view))
    erasure.add_targets([target])
    return _run(erasure)


def _replay(view, path, _):
    return _run(replay.read_receipts(ErasureClient(view), [path]))


async def _jump(cluster, seconds):
    jump(cluster, seconds)
    await asyncio.sleep(NOTICED_S)


@pytest.mark.parametrize("jumps_while", ["running", "down"])
@simulated()
async def test_replay_spares_the_next_document_of_a_missing_key(cluster, jumps_while, tmp_path):
    keep_old_values(cluster)
    path, key = tmp_path / "receipt.json", format_document_id(id_of_key("k"))
    if jumps_while == "down":
        cluster.kill(*cluster.nodes)
    await _jump(cluster, _JUMP_S)
    if jumps_while == "down":
        await cluster.restart(*cluster.nodes)
    path.write_bytes(await run_command(cluster, _erase, DocumentTarget(id=key, tenant="")))
    assert msgspec.json.decode(path.read_bytes())["documents"][0]["result"] == "not_found"
    await _jump(cluster, -_JUMP_S)
    await asyncio.sleep(_LATER_S)
    await create(cluster, "a1", "next", key="k", quorum=3)
    await run_command(cluster, _replay, path)
    assert holders(cluster, "next") == ["a1", "a2", "a3"], "the replay has erased a later document"


@simulated(erasing())
async def test_first_replay_of_a_failed_erasure_fixes_its_cutoff(cluster, tmp_path):
    path, ann = tmp_path / "receipt.json", SubjectTarget(subject="ann", tenant="")
    keep_old_values(cluster)
    await create(cluster, "a1", "earlier", "ann", quorum=3)
    await _jump(cluster, _JUMP_S)
    with patch.object(ErasureClient, "order_erasure", side_effect=CommandError("no response")):
        path.write_bytes(await run_command(cluster, _erase, ann))
    await _jump(cluster, -_JUMP_S)
    path.write_bytes(await run_command(cluster, _replay, path))
    await cluster.until_none(lambda: holders(cluster, "earlier"), 2 * DEADLINE_S)
    await asyncio.sleep(_LATER_S)
    await create(cluster, "a1", "next", "ann", quorum=3)
    await run_command(cluster, _replay, path)
    assert holders(cluster, "next") == ["a1", "a2", "a3"], "the replay has erased a later document"
