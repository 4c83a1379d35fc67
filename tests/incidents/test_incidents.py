"""Plays each incident in each of its ways of running, and checks that none is missing."""

import os
from itertools import product

import pytest

from cluster.backup.restore.decision import Reason
from kvnode.views.catalog import FINDING_TYPES_BY_CODE
from kvnode.views.templates import Severity
from tests.incidents import findings, refusals, routine  # noqa: F401 (it registers its incident)
from tests.incidents.sites import SITES
from tests.incidents.systemd_sites import CACHE_VARIABLE, SYSTEMD_SITES
from tests.incidents.table import INCIDENTS
from tests.incidents.unprovoked import CANNOT_OCCUR, NOT_PROVOKED

COVERED = {name for incident in INCIDENTS for name in incident.covers}


def _way_of_running(site):
    if "serv" in site:
        return "serve"
    return "hosts" if site.endswith(("hosts", "grown")) else "up"


def test_each_critical_finding_has_an_incident_or_a_reason_in_each_way_of_running():
    critical = findings.ESCALATING | {
        code for code, entry in FINDING_TYPES_BY_CODE.items() if entry.severity is Severity.CRITICAL
    }
    played = {
        pair
        for incident in INCIDENTS
        for pair in product(incident.covers, map(_way_of_running, incident.ways))
    }
    explained = {
        pair
        for codes, ways, _ in (*CANNOT_OCCUR, *NOT_PROVOKED)
        for pair in product(codes.split(), ways.split())
    }
    assert {*product(critical, ("up", "serve", "hosts"))} - played == explained


def test_each_refusal_of_a_start_has_an_incident():
    assert {reason.name for reason in Reason} - COVERED == refusals.NO_REFUSALS


def _cases():
    """Yield the cases by way, with those last that need a new site afterwards."""
    ways = SITES | SYSTEMD_SITES if os.environ.get(CACHE_VARIABLE) else SITES
    for way in ways:
        for incident in sorted(INCIDENTS, key=lambda incident: not incident.is_harmless):
            if way in incident.ways:
                marks = [pytest.mark.long] * (way not in incident.quick)
                yield pytest.param(way, incident, id=f"{way}-{incident.play.__name__}", marks=marks)


@pytest.fixture(scope="module")
def healthy():
    """Has the site that the previous incident has left in good health, by its way."""
    sites = {}
    yield sites
    for site in sites.values():
        site.close()


@pytest.mark.cluster
@pytest.mark.parametrize(("way", "incident"), list(_cases()))
def test_advice_ends_the_incident(way, incident, healthy, tmp_path_factory):
    site = healthy.pop(way, None)
    while healthy:
        healthy.popitem()[1].close()
    is_new = site is None
    site = site or (SITES | SYSTEMD_SITES)[way](tmp_path_factory.mktemp(way))
    try:
        if is_new:
            site.open()
            site.check()
        incident.play(site)
        site.check()
        if incident.is_harmless:
            healthy[way] = site
    finally:
        if way not in healthy:
            site.close()
