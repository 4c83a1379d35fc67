"""Runs the scenarios of ``scenarios.py`` with a Python client, in virtual time.

Usage: python -m tests.clients.load < SCENARIOS. ``load.mjs`` does the same for JavaScript.
"""

import asyncio
import json
import logging
import sys
from contextlib import closing
from random import Random

from docservice.client import AsyncClient, NoAnswer, SteleError
from docservice.client.wire import Answer
from tests.simulation.loop import SimLoop


class Cluster:
    """A ``Transport`` to servers that fail as a scenario specifies."""

    def __init__(self, scenario):
        self._scenario, self._random = scenario, Random(1)
        #: The time, server and path of each attempt.
        self.log = []
        self._busy_until_s = {}

    def _fault_for(self, url, path, now_s):
        found = {"body": self._scenario["success"]}
        for fault in self._scenario["faults"]:
            is_due = url in fault["urls"] and fault["from_s"] <= now_s < fault["until_s"]
            is_due = is_due and fault.get("path", path) == path
            if is_due and self._random.random() < fault["share"]:
                found = fault
        return found

    async def send(self, url, request, sent, timeout_s):
        now_s = asyncio.get_running_loop().time()
        self.log.append((now_s, url, request.target))
        fault = self._fault_for(url, request.target, now_s)
        body, delay_s = fault["body"], fault.get("delay_s", 0.01)
        if fault.get("pauses"):
            delay_s += fault["until_s"] - now_s
        if fault.get("queues"):
            self._busy_until_s[url] = max(self._busy_until_s.get(url, 0), now_s) + delay_s
            delay_s = self._busy_until_s[url] - now_s
        if body is None or delay_s > timeout_s:
            await asyncio.sleep(timeout_s)
            raise NoAnswer("timed out", "unknown")
        status = body.get("status", 204 if request.target == "/probe" else 200)
        await asyncio.sleep(int(sent["Stele-Timeout-Ms"]) / 1000 if status == 504 else delay_s)
        if not status:
            raise NoAnswer("reset", "unknown")
        headers = {"content-type": "application/problem+json"} if "code" in body else {}
        headers |= {"retry-after": "1"} if status in (429, 503) else {}
        extra = fault.get("headers", self._scenario["headers"].get(url, {}))
        headers |= {name.lower(): value for name, value in extra.items()}
        return Answer(status, headers, json.dumps(body).encode())

    async def close(self):
        """There are no connections."""


async def run(scenario):
    client = AsyncClient(scenario["regions"], deadline_s=scenario["deadline_s"])
    cluster = Cluster(scenario)
    client._create_transport = lambda: cluster
    client._random.seed(1)
    failed, latencies_s = [], []

    async def call(at_s):
        await asyncio.sleep(at_s)
        try:
            await client.secrets.create(
                "ann", purpose="login", ttl_seconds=300, subjects=scenario.get("subjects", ())
            )
            if scenario["takes"]:
                await client.secrets.take("ticket", purpose="login")
        except SteleError:
            failed.append(at_s)
        latencies_s.append(asyncio.get_running_loop().time() - at_s)

    async with client:
        await asyncio.gather(*map(call, scenario["starts_s"]))
    return {"failed": failed, "log": cluster.log, "slowest_s": max(latencies_s)}


if __name__ == "__main__":
    logging.disable()
    results = {}
    for name, given in json.load(sys.stdin).items():
        with closing(SimLoop(0)) as loop:
            results[name] = loop.run(run(given))
    print(json.dumps(results))
