"""What a visitor sees when a link is not valid, and when Stele fails, on ``stele.testing``."""

from contextlib import ExitStack, contextmanager
from functools import cache

import pytest

from tests.frameworks.provider import Authlib
from tests.frameworks.sites import (
    FAILED,
    IMPATIENT_S,
    INVALID,
    PATIENT_S,
    AuthJs,
    BetterAuthCodes,
    BetterAuthLinks,
    StartFailed,
    Store,
    new_address,
)

pytestmark = pytest.mark.xdist_group("frameworks")
every_kind = pytest.mark.parametrize("kind", [AuthJs, Authlib, BetterAuthLinks, BetterAuthCodes])


@pytest.fixture(scope="module")
def sites(url, request):
    with ExitStack() as stack:
        store = Store([url], url.token)
        yield cache(lambda kind: stack.enter_context(kind.started(store, request)))


@contextmanager
def outage(url, site):
    site.set_deadline(IMPATIENT_S)
    try:
        with url.failing("unavailable"):
            yield
    finally:
        site.set_deadline(PATIENT_S)


@every_kind
def test_outage_is_a_server_error_and_the_link_works_afterwards(url, sites, kind):
    site, person = sites(kind), new_address()
    link = site.start_login(person)
    with outage(url, site):
        assert site.finish_login(link) == FAILED
        with pytest.raises(StartFailed):
            site.start_login(new_address())
    assert site.finish_login(link) == person


@every_kind
def test_unknown_outcome_is_a_server_error(url, sites, kind):
    site = sites(kind)
    link = site.start_login(new_address())
    with url.failing("take-outcome-unknown"):
        assert site.finish_login(link) == FAILED
    assert site.finish_login(link) == INVALID


@pytest.mark.parametrize("kind", [AuthJs, BetterAuthLinks])
@pytest.mark.parametrize("junk", ["x", "%00%ff%ed%a0%80", "x" * 5000], ids=["x", "bytes", "long"])
def test_changed_link_is_invalid_and_leaves_the_real_one(sites, kind, junk):
    site, person = sites(kind), new_address()
    link = site.start_login(person)
    assert site.finish_login(link.replace("token=", f"token={junk}")) == INVALID
    assert site.finish_login(link) == person


def test_authjs_link_works_only_with_its_address(sites):
    site, person = sites(AuthJs), new_address()
    link = site.start_login(person)
    for changed in link.replace("&email=", "&email=x"), link.partition("&email=")[0]:
        assert site.finish_login(changed) == INVALID
    assert site.finish_login(link) == person


def test_better_auth_error_names_the_setting_that_it_needs(sites):
    site, person = sites(BetterAuthCodes), new_address()
    assert site.finish_login(site.start_login(person)) == person
    with pytest.raises(StartFailed):
        site.start_login(person)
    remedy = "for an address; run `stele config set documents.reuse_deleted_keys true`"
    assert remedy in site.log.read_text()


@every_kind
def test_stele_expires_a_link_after_five_minutes(url, sites, kind):
    """Only the server's clock advances, so the framework's own check cannot be the cause."""
    site, people = sites(kind), [new_address(), new_address()]
    early, late = map(site.start_login, people)
    url.advance(200)
    assert site.finish_login(early) == people[0]
    url.advance(101)
    assert site.finish_login(late) == INVALID
