"""The faults of ``stele.testing``, its control path, and the command that starts it."""

import json
import subprocess
import sys
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest
import stele
import stele.testing

from tests.support.other_system import PRELUDE
from tests.support.repeats import OTHER_CALLER, create_secret, erase_status, take_status

COMMAND = [sys.executable, "-m", "stele.testing"]


@pytest.fixture
def url():
    with stele.testing.server() as started:
        yield started


@pytest.fixture
def client(url):
    """Its deadline is shorter than the Retry-After of a 503, so it does not retry."""
    with stele.Client(url, deadline_s=0.9, session=False) as opened:
        yield opened


def control(url, body, method="POST", content_type="application/json"):
    with closing(HTTPConnection(url.removeprefix("http://"))) as connection:
        connection.request(method, "/_testing", body, {"Content-Type": content_type})
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_home_must_be_one_of_the_given_regions(client):
    assert client.get(client.create("any", home="mars").id).home == "mars"
    with stele.testing.server(regions=["eu", "us"]) as url, stele.Client(url) as regional:
        for home in "eu", "us", None:
            regional.put("secret", key=f"at {home}", home=home)
            assert regional.take(key=f"at {home}").home == home
        for write in regional.create, regional.put:
            with pytest.raises(stele.ProblemError, match="name one of: eu, us"):
                write("secret", key="far", home="mars")


@pytest.mark.parametrize("regions", ["eu", [], ["EU"], [""], [1], 2])
def test_invalid_regions_are_rejected(regions):
    with pytest.raises(ValueError, match="'regions' is"), stele.testing.server(regions=regions):
        pass


@pytest.mark.slow
def test_command_takes_regions():
    command = [*COMMAND, "--regions", "eu,us"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            url = json.loads(process.stdout.readline())["url"]
            with stele.Client(url) as client, pytest.raises(stele.ProblemError, match="eu, us"):
                client.create("secret", home="mars")
        finally:
            process.terminate()


CALLS = {
    "create": lambda client: client.create("new", subjects=["ann"]),
    "create with a key": lambda client: client.create("new", key="new", subjects=["ann"]),
    "put": lambda client: client.put("new", key="new", subjects=["ann"], create_only=True),
    "get": lambda client: client.get(key="old"),
    "delete": lambda client: client.delete(key="old"),
    "erasing delete": lambda client: client.delete(key="old", if_match="*", erase=True),
    "take": lambda client: client.take(key="old"),
    "secret": lambda client: client.secrets.create("new", purpose="login", ttl_seconds=60),
    "search": lambda client: client.get_subject_documents("ann"),
    "erase": lambda client: client.erase_subject("ann"),
    "poll": lambda client: client.get_erasure("0" * 32),
}


@pytest.mark.parametrize("call", CALLS)
def test_unavailable_server_rejects_every_call_and_changes_nothing(url, client, call):
    client.create("old", key="old", subjects=["ann"])
    with url.failing("unavailable"), pytest.raises(stele.Unavailable) as raised:
        CALLS[call](client)
    assert raised.value.outcome == "not_applied"
    assert [found.key for found in client.get_subject_documents("ann").documents] == ["old"]


def test_unavailable_read_of_a_document_in_the_session_fails_as_in_a_cluster(url, client):
    with client.session():
        created = client.create("text")
        with url.failing("unavailable"), pytest.raises(stele.SessionUnreachable):
            client.get(created.id)


def test_take_with_an_unknown_outcome_erases_the_document(url, client):
    with url.failing("take-outcome-unknown"):
        client.create("secret", key="secret")
        with pytest.raises(stele.TakeOutcomeUnknown):
            client.take(key="secret")
    with pytest.raises(stele.Deleted):
        client.take(key="secret")


def new_secret(client, **options):
    return client.secrets.create("ann", purpose="login", ttl_seconds=300, **options)


def calls_for(client, made):
    return [
        lambda: client.secrets.take(made.ticket, purpose="login"),
        lambda: client.secrets.status(made.handle),
        lambda: client.secrets.withdraw(made.handle),
    ]


@contextmanager
def failing_by_http(url, fault):
    assert control(url, json.dumps({"fault": fault})) == (204, "")
    yield
    assert control(url, '{"fault": null}') == (204, "")


@pytest.mark.parametrize("failing", [stele.testing.Url.failing, failing_by_http])
def test_unavailable_home_affects_only_its_secrets_until_it_returns(url, client, failing):
    old = new_secret(client)
    with failing(url, "home-unavailable"):
        new = new_secret(client)
        for call in calls_for(client, old):
            with pytest.raises(stele.HomeUnavailable):
                call()
        assert client.secrets.take(new.ticket, purpose="login").content == "ann"
        assert client.take(client.create("text").id).content == "text"
    assert client.secrets.take(old.ticket, purpose="login").content == "ann"


@pytest.mark.parametrize(
    "lose_home", [stele.testing.Url.lose_home, lambda url: control(url, '{"lose_home": true}')]
)
def test_lost_home_voids_its_tickets_for_ever(url, client, lose_home):
    take, status, withdraw = calls_for(client, new_secret(client))
    with url.failing("home-unavailable"):
        lose_home(url)
        assert (status(), withdraw()) == ("unknown", False)
    with pytest.raises(stele.Deleted) as raised:
        take()
    assert (raised.value.cause, raised.value.outcome) == ("unknown", "not_applied")
    assert client.secrets.take(new_secret(client).ticket, purpose="login").content == "ann"
    url.advance(86_400)
    assert status() == "unknown"


def test_other_faults_apply_to_secrets(url, client):
    take, status, withdraw = calls_for(client, new_secret(client))
    for call in take, status, withdraw:
        with url.failing("unavailable"), pytest.raises(stele.Unavailable) as raised:
            call()
        assert raised.value.code == "unavailable"
    with url.failing("take-outcome-unknown"):
        with pytest.raises(stele.TakeOutcomeUnknown):
            take()
        assert client.secrets.withdraw(new_secret(client).handle)
    assert status() == "taken"


def test_status_of_a_secret_follows_erasures_the_clock_and_the_purge(url, client):
    expired, erased = new_secret(client), new_secret(client, subjects=["ann"])
    client.erase_subject("ann")
    url.advance(29 * 86_400)
    statuses = [client.secrets.status(made.handle) for made in (expired, erased)]
    assert statuses == ["expired", "withdrawn"]
    url.advance(2 * 86_400)
    assert {client.secrets.status(made.handle) for made in (expired, erased)} == {"unknown"}


def test_searches_and_erasures_are_incomplete_only_during_the_fault(url, client):
    client.create("text", subjects=["ann"])
    with url.failing("incomplete"):
        found = client.get_subject_documents("ann")
        assert (found.complete, len(found.documents)) == (False, 1)
        erasure = client.erase_subject("ann")
        url.advance(86_400)
        for state in (erasure, client.get_erasure(erasure.id)):
            assert (state.unreadable, state.complete, state.remaining) == (False, False, None)
    state = client.get_erasure(erasure.id)
    assert (state.unreadable, state.complete, state.remaining) == (True, True, 0)
    assert client.get_subject_documents("ann").complete


def test_unknown_fault_is_rejected_and_a_nested_one_restores_the_outer_one(url, client):
    with pytest.raises(ValueError, match="use one of: unavailable"), url.failing("down"):
        pass
    with url.failing("incomplete"):
        with url.failing("unavailable"):
            pass
        assert not client.get_subject_documents("ann").complete


def test_control_path_advances_the_clock_and_sets_and_clears_a_fault(url, client):
    created = client.create("text", ttl_seconds=60)
    assert control(url, '{"fault": "unavailable"}') == (204, "")
    assert control(url, '{"advance_seconds": 60}') == (204, "")
    with pytest.raises(stele.Unavailable):
        client.get(created.id)
    assert control(url, '{"fault": null}') == (204, "")
    with pytest.raises(stele.Deleted):
        client.get(created.id)


@pytest.mark.parametrize(
    "body",
    [
        *(b"", b"[]", b'{"fault": "\xff"}', b'{"advance": 60}'),
        b'{"advance_seconds": 60, "fault": "down"}',
        b'{"advance_seconds": -1, "fault": "unavailable"}',
        b'{"advance_seconds": 1e300, "fault": "unavailable"}',
    ],
)
def test_invalid_control_request_changes_nothing(url, client, body):
    created = client.create("text", ttl_seconds=60)
    status, problem = control(url, body)
    assert status == 422
    assert "Send advance_seconds" in problem
    assert client.get(created.id).content == "text"


def test_control_path_accepts_only_a_post_of_json(url):
    """A web page of another origin could send plain text without a preflight."""
    assert control(url, "{}", content_type="text/plain")[0] == 415
    assert control(url, None, method="GET")[0] == 405


@contextmanager
def running(*command):
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            line = process.stdout.readline()
            assert line, process.stderr.read().decode()
            yield json.loads(line)
        finally:
            process.terminate()
        assert (*process.communicate(timeout=60), process.returncode) == (b"", b"", 0)


@pytest.mark.slow
def test_command_serves_without_the_modules_and_system_calls_of_linux():
    run = "import runpy; runpy.run_module('stele.testing', run_name='__main__')"
    options = ["--secure", "--reuse-deleted-keys", "--content-bytes-max", "5000"]
    with running(sys.executable, "-c", PRELUDE + run, *options) as started:
        with stele.Client(started["url"], token=started["token"]) as client:
            for content in ("a" * 5000, "b"):
                client.put(content, key="code", subjects=["ann"], create_only=True)
                assert client.take(key="code").content == content
            client.create_many([stele.NewDocument("text", subjects=["ann"])])
            assert len(client.get_subject_documents("ann").documents) == 1
            erasure = client.erase_subject("ann")
            assert control(started["url"], '{"advance_seconds": 86400}') == (204, "")
            assert client.get_erasure(erasure.id).complete
        with stele.Client(started["url"]) as client, pytest.raises(stele.Unauthorized):
            client.create("text")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "value", "code", "message"),
    [
        ("--port", "PORT", 1, "address already in use; choose another --port"),
        ("--port", "70000", 2, "it must be from 0 to 65535"),
        ("--content-bytes-max", "1", 2, "it must be from 2048"),
    ],
)
def test_command_reports_why_it_cannot_start(url, option, value, code, message):
    command = [*COMMAND, option, value.replace("PORT", url.rpartition(":")[2])]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (done.returncode, done.stdout) == (code, "")
    assert message in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "end", [lambda url: url.advance(15), lambda url: url.lose_home(), erase_status]
)
def test_take_with_an_unknown_outcome_can_be_repeated_until_something_ends_that(url, end):
    body = create_secret(url)
    with url.failing("take-outcome-unknown"):
        assert take_status(url, body) == 504
    assert erase_status(url, "bob") == 202
    assert (take_status(url, body, OTHER_CALLER), take_status(url, body)) == (410, 200)
    end(url)
    assert take_status(url, body) == 410
