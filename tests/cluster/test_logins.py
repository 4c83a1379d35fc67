"""The manual's login recipe, through the load balancer, while region b is lost and returns."""

import threading
import time
from contextlib import suppress

import pytest
import stele

from scripts.stage.cluster import wait_until
from tests.support.clusters import QUICK, REGIONS
from tests.support.pages import README, examples_of

pytestmark = [pytest.mark.cluster, pytest.mark.needs("envoy"), pytest.mark.long]

B = ("b1", "b2", "b3")
#: How many logins each step of the test must see.
_LOGINS_PER_STEP = 40


def load_recipe(store):
    """Return the names that the recipe defines, as the manual prints it."""
    examples = examples_of((README.parent / "docs/secrets.md").read_text("utf-8"))
    code = next(example.code for example in examples if "def log_in(" in example.code)
    names = {"store": store, "stele": stele, "suppress": suppress}
    exec(code, names)
    return names


class Logins(threading.Thread):
    """Logs in again and again in region a, and keeps each ticket for a second try."""

    def __init__(self, recipe):
        super().__init__()
        self._new_link, self._log_in = recipe["new_link"], recipe["log_in"]
        self.step, self.is_stopped = "healthy", False
        #: Each successful login's step and ticket.
        self.used = []
        self.failures = []

    def run(self):
        while not self.is_stopped:
            step = self.step
            try:
                ticket = self._new_link("ann")
                user = self._log_in(ticket)
            except stele.SteleError as error:
                user = error
            if user == "ann":
                self.used.append((step, ticket))
            else:
                self.failures.append((step, user))
            time.sleep(0.05)

    def during(self, step, action):
        self.step = step
        result = action()
        count = len(self.used)
        wait_until(lambda: len(self.used) >= count + _LOGINS_PER_STEP or self.failures)
        assert self.failures == []
        return result


def is_accepted(recipe, ticket):
    with suppress(stele.Unavailable):
        return recipe["log_in"](ticket) is not None
    return False


def test_logins_in_region_a_survive_the_loss_and_return_of_region_b(make_cluster):
    cluster = make_cluster(regions=2, config=QUICK + REGIONS, edge=True)
    cluster.up()
    with (
        stele.Client(cluster.edge_url) as store,
        stele.Client(cluster.edge_url, session=False, deadline_s=1.0) as stranger,
        stele.Client(cluster.http_url("b1"), session=False) as in_b,
    ):
        recipe, replayer, recipe_of_b = map(load_recipe, (store, stranger, in_b))
        links_of_b = [recipe_of_b["new_link"]("bob") for _ in range(2)]
        cluster.wait_replicated()
        logins = Logins(recipe)
        logins.start()
        try:
            logins.during("healthy", lambda: None)
            logins.during("killed", lambda: cluster.kill(*B))
            assert not is_accepted(replayer, logins.used[-1][1])
            assert not is_accepted(replayer, links_of_b[0])
            for command in ("status", "doctor"):
                advice = " ".join(cluster.stele(command, exit_code=None).stdout.split())
                assert "takes and puts fail" in advice
                assert '"Losing a region" in docs/regions.md' in advice
            logins.during("gone", lambda: cluster.stele("region", "gone", "b", "--yes"))
            assert replayer["log_in"](links_of_b[0]) is None
            started = logins.during("started", lambda: cluster.stele("up", exit_code=1))
            assert "`stele region back b" in " ".join((started.stdout + started.stderr).split())
            logins.during("back", lambda: cluster.stele("region", "back", "b"))
        finally:
            logins.is_stopped = True
            logins.join()
        assert logins.failures == []
        assert recipe_of_b["log_in"](links_of_b[1]) is None
        assert recipe_of_b["log_in"](recipe_of_b["new_link"]("bob")) == "bob"
        for _, ticket in logins.used:
            assert recipe_of_b["log_in"](ticket) is None
        print(len(logins.used), "logins")
