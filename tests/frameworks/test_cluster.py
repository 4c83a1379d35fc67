"""Each framework on a secure cluster of three nodes, with no more scopes than the manual lists."""

from collections import Counter
from contextlib import ExitStack
from functools import cache, partial

import pytest
from playwright.sync_api import expect

from cluster.local.credentials import authority_file
from scripts.browser import chromium, open_page
from scripts.stage.cluster import REUSE_CONFIG, wait_until
from tests.examples.accounts import race
from tests.frameworks.provider import Authlib
from tests.frameworks.sites import (
    INVALID,
    AuthJs,
    BetterAuthCodes,
    BetterAuthLinks,
    Store,
    new_address,
)
from tests.support.clusters import QUICK, Cluster

pytestmark = pytest.mark.cluster

#: A busy machine must not make a take time out.
PATIENT = "[http]\nrequest_timeout_ms = 30000\n"
TENANT = ("--tenant", "shop")
KINDS = (AuthJs, Authlib, BetterAuthLinks, BetterAuthCodes)
every_kind = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    started = Cluster(tmp_path_factory.mktemp("logins"), config=QUICK + PATIENT + REUSE_CONFIG)
    try:
        started.stele("up", "--secure", *started.up_options)
        search = "export", "-", "--subject=-"
        wait_until(lambda: started.stele(*search, exit_code=None).returncode == 0)
        yield started
    finally:
        started.close()


@pytest.fixture(scope="module")
def sites(cluster, request):
    urls = [cluster.http_url(node).replace("http:", "https:") for node in cluster.nodes]

    def start(kind):
        token = cluster.stele("token", "new", "logins", "--allow", kind.scopes, *TENANT).stdout
        store = Store(urls, token.strip(), str(authority_file(cluster.var)))
        return stack.enter_context(kind.started(store, request))

    with ExitStack() as stack:
        yield cache(start)


def assert_one_of_six_wins(site):
    person = new_address()
    outcomes = race(*[partial(site.finish_login, site.start_login(person))] * 6)
    assert Counter(outcomes) == {person: 1, INVALID: 5}


@every_kind
def test_person_logs_in_again_and_again_but_once_with_each_link(sites, kind):
    site, person = sites(kind), new_address()
    for _ in range(3):
        link = site.start_login(person)
        assert [site.finish_login(link) for _ in range(2)] == [person, INVALID]


@every_kind
def test_six_racing_uses_give_one_login(sites, kind):
    for _ in range(5):
        assert_one_of_six_wins(sites(kind))


def test_operators_erasure_voids_the_links_of_that_person_only(cluster, sites):
    ann, bob = new_address(), new_address()
    links = {
        # A visitor may type an address in any case, whereas Authlib has an id.
        kind: [
            sites(kind).start_login(one) for one in (ann if kind is Authlib else ann.upper(), bob)
        ]
        for kind in KINDS
    }
    cluster.stele("erase", "--subject", ann, *TENANT)
    for kind in KINDS:
        assert [*map(sites(kind).finish_login, links[kind])] == [INVALID, bob], kind
        assert sites(kind).finish_login(sites(kind).start_login(ann)) == ann


def test_better_auth_code_survives_a_typo_and_is_replaced_by_the_next_one(sites):
    site, person = sites(BetterAuthCodes), new_address()
    earlier, code = site.start_login(person), site.start_login(person)
    wrong = earlier if earlier != code else code | {"otp": "typo"}
    assert [site.finish_login(typed) for typed in (wrong, code)] == [INVALID, person]


def test_better_auth_code_ends_after_three_typos(sites):
    site = sites(BetterAuthCodes)
    code = site.start_login(new_address())
    assert [site.finish_login(code | {"otp": "typo"}) for _ in range(3)] == [INVALID] * 3
    with site.visitor() as visitor:
        response = visitor.post("/api/auth/sign-in/email-otp", json=code)
    assert response.json()["code"] == "TOO_MANY_ATTEMPTS"


@pytest.mark.needs("chromium")
def test_authjs_logs_in_once_in_a_browser(sites):
    site, person = sites(AuthJs), new_address()
    with chromium() as browser, browser.new_context() as own, browser.new_context() as other:
        page = open_page(own, f"{site.url}/api/auth/signin", [])
        page.get_by_label("Email").fill(person)
        page.get_by_role("button", name="Sign in with Email").click()
        page.get_by_role("heading", name="Check your email").wait_for()
        link = site.mail_to(person)
        page.goto(link)
        assert page.goto(f"{site.url}/api/auth/session").json()["user"]["email"] == person

        page = open_page(other, link, [])
        expect(page.get_by_text("The sign in link is no longer valid.")).to_be_visible()
        assert page.goto(f"{site.url}/api/auth/session").json() is None


def test_logins_continue_with_a_node_killed(cluster, sites):
    """This test is last, because it leaves the node down."""
    people = [new_address() for _ in range(6)]
    earlier = {kind: [*map(sites(kind).start_login, people)] for kind in KINDS}
    # The clients prefer the first URL.
    cluster.kill("a1")
    for kind in KINDS:
        site = sites(kind)
        assert [*map(site.finish_login, earlier[kind])] == people, kind
        assert [site.finish_login(site.start_login(person)) for person in people] == people, kind
        assert_one_of_six_wins(site)
