"""The accounts application, and the commands and pages for it, on a secure cluster."""

import json
import threading
from itertools import count, cycle

import pytest
import stele

from cluster.local.credentials import authority_file
from scripts.browser import chromium, open_page
from scripts.stage.cluster import wait_until
from tests.examples.accounts import *  # noqa: F403 (these tests run here too)
from tests.examples.accounts import Accounts
from tests.support.clusters import QUICK, Cluster
from tests.support.tools import require

pytestmark = [pytest.mark.cluster, pytest.mark.needs("envoy")]

_VICTIMS = cycle(("a1", "a2", "a3"))
#: The request of a test during which a node is killed.
_KILLING_REQUEST = 30
_ALL_SCOPES = "create,read,delete,read-subjects"


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("accounts"), config=QUICK, edge=True)
    try:
        cluster.stele("up", "--secure", *cluster.up_options)
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def secure(started):
    started.stele("up")
    wait_until(lambda: started.stele("export", "-", "--subject=-", exit_code=None).returncode == 0)
    return started


def token(cluster, allow=_ALL_SCOPES, tenant="shop"):
    return cluster.stele("token", "new", "app", "--allow", allow, "--tenant", tenant).stdout.strip()


def connect(cluster, allow=_ALL_SCOPES, tenant="shop", **options):
    url, ca = f"https://127.0.0.1:{cluster.edge_port}", authority_file(cluster.var)
    return stele.Client(url, token=token(cluster, allow, tenant), ca=ca, **options)


@pytest.fixture
def accounts(secure):
    killer, requests = threading.Thread(target=secure.kill, args=[next(_VICTIMS)]), count(1)

    def before_request():
        if next(requests) == _KILLING_REQUEST:
            killer.start()

    with connect(secure, traceparent=before_request) as store:
        yield Accounts(store, {})
    killer.join()
    assert len(secure.running().keys() & secure.nodes) == 2


def exported(cluster, *arguments, exit_code=0):
    result = cluster.stele("export", "-", *arguments, exit_code=exit_code)
    return sorted(json.loads(line)["content"] for line in result.stdout.splitlines()), result.stderr


def test_export_selects_a_subject_or_a_tenant_and_reports_what_it_may_lack(secure):
    with connect(secure, tenant="bank") as bank, connect(secure, tenant="") as default:
        many = [stele.NewDocument(f"ann {n:03}", subjects=["ann", "bob"]) for n in range(130)]
        bank.create_many(many, how=stele.How("all"))
        bank.delete(bank.create("deleted", subjects=["ann"]).id)
        bank.create("bob alone", subjects=["bob"], how=stele.How("all"))
        default.create("of the default tenant", subjects=["ann"], how=stele.How("all"))
    anns, selection = [document.content for document in many], ("--subject=ann", "--tenant=bank")
    secure.stele("backup", "./saved", "--plaintext", "--allow-same-disk")
    for source in ((), ("--from", "saved")):
        assert exported(secure, *selection, *source)[0] == anns
        assert exported(secure, "--subject=ann", *source)[0] == ["of the default tenant"]
        assert exported(secure, "--tenant=bank", *source)[0] == [*anns, "bob alone"]
    line = json.loads(secure.stele("export", "-", *selection).stdout.splitlines()[0])
    assert (line["tenant"], len(line["subject_hashes"])) == ("bank", 2)
    assert "given more than once" in exported(secure, *selection, "--subject=bob", exit_code=2)[1]
    secure.kill("a2")
    contents, warning = exported(secure, *selection, exit_code=1)
    assert (contents, "some replicas could not be searched" in warning) == (anns, True)


def test_default_token_cannot_read_a_subject(secure):
    with connect(secure, "create,read,delete") as store, pytest.raises(stele.ScopeMissing):
        store.get_subject_documents("ann")


def test_put_command_reuses_a_key_only_if_asked(secure):
    def put(content, *options, exit_code=0):
        arguments = "put", "--key", "otp", *options
        return secure.stele(*arguments, content=content, exit_code=exit_code).stderr

    put(b"1", "--create-only")
    assert "already has this content" in put(b"1", "--reuse")
    assert "already has a document" in put(b"1", "--create-only", exit_code=1)
    secure.stele("take", "--key", "otp")
    assert "`stele put --reuse`" in put(b"2", exit_code=1)
    assert "documents.reuse_deleted_keys true" in put(b"2", "--reuse", exit_code=1)
    secure.stele("config", "set", "documents.reuse_deleted_keys", "true")
    put(b"2", "--reuse")
    assert secure.stele("get", "--key", "otp").stdout == "2"
    assert "needs a key" in secure.stele("put", "--reuse", content=b"3", exit_code=2).stderr


@pytest.fixture
def browser():
    require("chromium")
    with chromium() as started, started.new_context(ignore_https_errors=True) as context:
        yield context


def press(page, button, status, expected):
    page.evaluate(f"document.querySelector('{status}').textContent = ''")
    page.get_by_role("button", name=button, exact=True).click()
    page.locator(status).filter(has_text=expected).wait_for()
    return page.locator("#body").text_content()


def test_console_takes_lists_and_erases(secure, browser):
    complaints = []
    page = open_page(browser, f"https://127.0.0.1:{secure.port_base + 2101}/ui", complaints)
    page.on("dialog", lambda dialog: dialog.accept())
    page.fill("[name=token]", token(secure, "operate", ""))
    page.keyboard.press("Enter")
    page.fill("#tenant", "console")
    page.fill("#subjects", "<i>ann</i>\nbob")
    for key in ("kept", "erased", "taken"):
        page.fill("#content", f"<b>{key}</b>")
        page.fill("#new-key", key)
        press(page, "Create", "#answer", "Created.")
    assert "<b>taken</b>" in press(page, "Take", "#answer", "Taken.")
    page.fill("#key", "erased")
    assert "stele-receipt-" in press(page, "Erase", "#answer", "Erased")
    page.fill("#subject", "<i>ann</i>")
    listed = json.loads(press(page, "List all", "#answer", "All replicas were searched"))
    assert [(found["key"], found["content"]) for found in listed] == [("kept", "<b>kept</b>")]
    assert "stele-receipt-" in press(page, "Erase subject", "#answer", "Keep the receipt")
    press(page, "Check progress", "#answer", "Keep the receipt")
    assert press(page, "List all", "#answer", "Documents on this page: 0.") == "[]"
    for name in ("takes", "document erasures", "subject erasures"):
        page.wait_for_selector(f'#counters dt:text-is("{name}") + dd:not(:text-is("0"))')
    assert complaints == []


def test_docs_page_takes_lists_and_erases(secure, browser):
    complaints = []
    page = open_page(browser, f"https://127.0.0.1:{secure.edge_port}/docs", complaints)
    page.on("dialog", lambda dialog: dialog.accept())
    page.fill("#token", token(secure, tenant="docs"))
    page.fill("#subjects", "ann")
    page.select_option("#write", "all")
    for content, button, meaning in (("taken", "Take", "Taken"), ("erased", "Erase", "Erased")):
        page.fill("#content", content)
        press(page, "Create", "#code", "201")
        press(page, button, "#meaning", meaning)
    page.fill("#content", "kept")
    press(page, "Create", "#code", "201")
    listed = json.loads(press(page, "Read all", "#code", "200"))
    assert [found["content"] for found in listed["documents"]] == ["kept"]
    press(page, "Erase subject", "#code", "202")
    assert json.loads(press(page, "Check progress", "#code", "200"))["unreadable"]
    press(page, "Create secret", "#code", "201")
    assert json.loads(press(page, "Status", "#code", "200"))["status"] == "waiting"
    assert json.loads(press(page, "Take secret", "#code", "200"))["content"] == "correct horse"
    assert not json.loads(press(page, "Withdraw", "#code", "200"))["withdrawn"]
    assert complaints == []
