"""Every Redis command on keys leaves a line for each key in the access log."""

from unittest.mock import Mock

import pytest

from docservice.redis.dispatch import _key_commands
from docservice.redis.metrics import RedisMetrics
from kvnode.security.tokens import Scope
from kvnode.state.registry import ClusterRegistry
from tests.redis.support import OK, bulk, serving, token
from tests.support.access_logs import MemoryLog, hash_of_key, hash_of_subject
from tests.support.http import bearer, one_loop

pytestmark = one_loop

COMMANDS = _key_commands(Mock(), RedisMetrics(), is_logged=True)
PRESENT, MISSING = hash_of_key("present", "shop"), hash_of_key("missing", "shop")


def summaries(lines):
    return [
        (line.get("token"), line["op"], line["outcome"], line.get("document")) for line in lines
    ]


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.name)
async def test_command_logs_its_token_and_each_key_also_if_it_is_rejected(command):
    memory, operation = MemoryLog(), command.operation
    words = [command.name, "missing" if command.scope is Scope.CREATE else "present"]
    words += ["missing"] if command.takes_many_keys else ["900"] * (command.arity.start - 2)
    async with (
        serving(book=ClusterRegistry(), access_log=memory.log) as served,
        await served.connect() as wire,
    ):
        headers = bearer(tenant="shop") | {"Stele_Subject": "ann"}
        await served.http.call("PUT", "/objects/present", b"value", **headers)
        memory.new_lines()
        assert (await wire.call(*words)).startswith(b"-NOAUTH")
        assert summaries(memory.new_lines()) == [(None, operation, "unauthorized", None)]

        assert await wire.call("AUTH", token(Scope.METRICS, name="nosy", tenant="shop")) == OK
        assert (await wire.call(*words)).startswith(b"-NOPERM")
        keys = [MISSING if command.scope is Scope.CREATE else PRESENT]
        keys += [MISSING] * command.takes_many_keys
        rejected = [("nosy", operation, "scope-missing", key) for key in keys]
        assert summaries(memory.new_lines()) == rejected

        assert await wire.call("AUTH", token(name="till", tenant="shop")) == OK
        reply, lines = await wire.call(*words), memory.new_lines()
    assert (bulk("value") in reply) == (operation in ("read", "take"))
    outcomes = zip(("ok", "not-found"), keys, strict=False)
    assert summaries(lines) == [("till", operation, *outcome) for outcome in outcomes]
    assert {(line["via"], line["tenant"], line["client"]) for line in lines} == {
        ("redis", "shop", "127.0.0.1")
    }
    assert lines[0]["subjects"] == [hash_of_subject("ann", "shop")] * (operation != "create")


async def test_of_other_commands_only_a_failed_authentication_is_logged():
    memory = MemoryLog()
    async with (
        serving(book=ClusterRegistry(), access_log=memory.log) as served,
        await served.connect() as wire,
    ):
        await wire.call("AUTH", "forged")
        await wire.call("HELLO", 3, "AUTH", "user", token(name="old", issued_s=-9000))
        assert await wire.pipeline([("AUTH", token()), ("SELECT", 0)]) == [OK, OK]
    failures = [(name, "auth", "unauthorized", None) for name in (None, "old")]
    assert summaries(memory.new_lines()) == failures
