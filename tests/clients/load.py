"""Runs scenarios of ``test_failover_under_load.py`` with a Python client, in virtual time.

Usage: python -m tests.clients.load TREE < SCENARIOS. ``load.mjs`` does the same for JavaScript.
"""

import asyncio
import json
import logging
import sys
from contextlib import closing
from importlib import import_module
from random import Random

from tests.simulation.loop import SimLoop


class Cluster:
    """A ``Transport`` to servers that fail as a scenario specifies."""

    def __init__(self, scenario, package):
        self._scenario, self._package, self._random = scenario, package, Random(1)
        self.attempts = 0

    async def send(self, url, _request, _headers, timeout_s):
        self.attempts += 1
        now_s, body = asyncio.get_running_loop().time(), self._scenario["success"]
        for fault in self._scenario["faults"]:
            is_due = url in fault["urls"] and fault["from_s"] <= now_s < fault["until_s"]
            if is_due and self._random.random() < fault["share"]:
                body = fault["body"]
        if body is None:
            await asyncio.sleep(timeout_s)
            raise self._package.NoAnswer("timed out", "unknown")
        status = body.get("status", 200)
        await asyncio.sleep(0.9 * timeout_s if status == 504 else 0.01)
        headers = {"content-type": "application/problem+json"} if "code" in body else {}
        headers |= {"retry-after": "1"} if status in (429, 503) else {}
        return self._package.wire.Answer(status, headers, json.dumps(body).encode())

    async def close(self):
        """There are no connections."""


async def run(scenario, package):
    client, cluster = package.AsyncClient(scenario["regions"]), Cluster(scenario, package)
    client._create_transport = lambda: cluster
    client._random.seed(1)
    failed = []

    async def call(at_s):
        await asyncio.sleep(at_s)
        try:
            await client.secrets.create("ann", purpose="login", ttl_seconds=300)
            if scenario["takes"]:
                await client.secrets.take("ticket", purpose="login")
        except package.SteleError:
            failed.append(at_s)

    async with client:
        await asyncio.gather(*map(call, scenario["starts_s"]))
    return {"failed": failed, "attempts": cluster.attempts}


if __name__ == "__main__":
    logging.disable()
    sys.path.insert(0, sys.argv[1])
    client_package, results = import_module("docservice.client"), {}
    assert client_package.__file__.startswith(sys.argv[1])
    for name, given in json.load(sys.stdin).items():
        with closing(SimLoop(0)) as loop:
            results[name] = loop.run(run(given, client_package))
    print(json.dumps(results))
