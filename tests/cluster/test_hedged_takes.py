"""Logins on real nodes, during an upgrade from a release that cannot hedge takes, and back."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import cycle
from secrets import token_hex
from threading import Event

import pytest
import stele.testing

from scripts.corebuild.options import ROOT
from scripts.stage.cluster import call, wait_until
from scripts.stage.mixed import MixedCluster
from tests.support.released_tree import released_tree
from tests.support.repeats import OTHER_CALLER, REPEATABLE, create_secret, take_status

pytestmark = pytest.mark.cluster

NEW = {"PYTHONPATH": str(ROOT)}
NAMES = ("a1", "a2", "a3")
SECRET = {"content": "a code", "purpose": "login", "ttl_seconds": 300}


def permits_hedging(url):
    response = call("POST", f"{url}/secrets", SECRET)
    return response.headers.get("Stele-Hedging") == "takes"


def attempt(body, headers, url):
    """Return the status of one attempt of a take, or None if the node does not run."""
    with suppress(OSError):
        return take_status(url, body, headers)
    return None


def log_in_until(stop, urls):
    """Count the outcomes of logins. A take is repeated through the next node while it fails."""
    outcomes, targets = Counter(), cycle(urls)
    while not stop.wait(0.01):
        try:
            body = create_secret(next(targets))
        except (OSError, AssertionError):
            continue
        headers = REPEATABLE | {"Request-Nonce": token_hex(16)}
        statuses = (attempt(body, headers, next(targets)) for _ in range(20))
        outcomes[next((status for status in statuses if status in (200, 410)), None)] += 1
        assert attempt(body, OTHER_CALLER, next(targets)) != 200
    return outcomes


def test_test_server_never_permits_hedging():
    with stele.testing.server() as url:
        assert not permits_hedging(url)


def test_no_secret_is_lost_and_takes_are_hedged_only_while_every_node_is_upgraded(tmp_path):
    old = {
        "PYTHONPATH": str(released_tree("89b40ba6", tmp_path, "kvnode", "docservice", "cluster"))
    }
    config, stop = "[storage]\nballast_bytes = 0\n", Event()
    with (
        closing(MixedCluster(tmp_path, regions=1, config=config)) as cluster,
        ThreadPoolExecutor(4) as pool,
    ):
        cluster.create(old, secure=False)
        urls = [cluster.http_url(name) for name in NAMES]

        def roll(release, name, *, may_hedge):
            cluster.roll(release, name)
            cluster.wait_settled(60.0)
            wait_until(lambda: {*map(permits_hedging, urls)} == {may_hedge})

        logins = pool.submit(log_in_until, stop, urls)
        try:
            for name in NAMES:
                roll(NEW, name, may_hedge=name == NAMES[-1])
            for _ in range(50):
                body = create_secret(urls[0])
                assert {*pool.map(partial(attempt, body, REPEATABLE), urls)} == {200}
            for name in NAMES:
                roll(old, name, may_hedge=False)
        finally:
            stop.set()
        assert logins.result().keys() == {200}
