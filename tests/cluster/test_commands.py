"""``stele`` and the operations listener on real processes: their output and exit codes."""

import json
import os
import pty
import select
import shlex
import subprocess
import termios
import time
from contextlib import ExitStack

import pytest

from kvnode.native import core
from scripts.stage.cluster import call, complete_lines, wait_until

pytestmark = pytest.mark.cluster

#: The time limit for a command to start or exit on a busy machine.
SOON_S = 60
#: Every view of the operations listener that the API promises in a cluster of one region.
PATHS = """
    /livez /readyz /readyz?verbose /version /metrics /admin/status /admin/settings /admin/ring
    /admin/members /admin/hints /admin/lifecycle /admin/quarantine /admin/jobs
"""


def stele(cluster, *arguments, exit_code=0, content=b""):
    """Run a command, and return its stdout and stderr."""
    done = cluster.stele(*arguments, exit_code=exit_code, content=content)
    return done.stdout, done.stderr


def events(cluster, *options, exit_code=0):
    """Run ``stele events``, and return its output."""
    return stele(cluster, "events", "--no-follow", *options, exit_code=exit_code)


def shown(cluster, *arguments, exit_code=0):
    """Run a command with ``-o json``, and return the parsed output."""
    return json.loads(stele(cluster, *arguments, "-o", "json", exit_code=exit_code)[0])


def put(cluster, content, *options):
    """Create a document, and return its id."""
    return stele(cluster, "put", *options, content=content.encode())[0].strip()


def test_every_documented_admin_route_is_served(cluster):
    """A documented route that does not exist would mislead an operator during an incident."""
    answers = {path: call("GET", cluster.ops_url("a1") + path).status for path in PATHS.split()}
    assert answers == dict.fromkeys(answers, 200)
    document = put(cluster, "x")
    assert call("GET", f"{cluster.ops_url('a1')}/admin/owners/{document}").status == 200
    assert call("POST", f"{cluster.ops_url('a1')}/admin/repair").status == 202


def test_status_and_metrics_report_whether_native_core_is_used(cluster):
    """Anyone who compares the speed of nodes needs to know this."""
    version, metrics = (
        call("GET", cluster.ops_url("a1") + path) for path in ("/version", "/metrics")
    )
    assert version.json["compiled"] is (core is not None)
    assert f'compiled="{str(core is not None).lower()}"' in metrics.body.decode()
    status = shown(cluster, "status")["nodes"][0]["status"]
    assert status["compiled"] is (core is not None)


def test_document_can_be_created_read_inspected_and_deleted_from_the_command_line(cluster):
    """The raw content goes to stdout, and everything else to stderr."""
    text = "Grüße,\n\tnaïve\n"
    document = put(cluster, text, "--consistency", "all", "--ttl", "60")
    assert stele(cluster, "get", document) == (text, "")
    whole = shown(cluster, "get", document)
    assert (whole["content"], whole["status"]) == (text, "ACTIVE")
    owners = shown(cluster, "owners", document)
    assert [one["record"]["checksum"] for one in owners["replicas"]] == [whole["checksum"]] * 3
    assert "content" not in json.dumps(owners)
    assert "stored_id" not in owners
    of_shop = shown(cluster, "owners", document, "--tenant", "shop")
    assert not any(one["record"] for one in of_shop["replicas"])
    table, _ = stele(cluster, "owners", document, "--tenant", "shop")
    assert f"its stored id is {of_shop['stored_id']}" in table
    stele(cluster, "rm", document, "--consistency", "all")
    said = stele(cluster, "get", document, exit_code=1)[1]
    assert "deleted" in said
    table, _ = stele(cluster, "owners", document)
    assert table.count("owner  deleted, ") == 3


def test_trace_command_shows_events_and_replica_states_if_no_trace_was_sampled(cluster):
    """Regression: few requests are traced, so `stele trace ID` showed nothing for a new document.

    The ``curl`` command that it suggests does produce a trace.
    """
    document = put(cluster, "untraced", "--consistency", "all")
    table, said = stele(cluster, "trace", document)
    assert f"document.created     document={document}" in table
    assert table.count("owner  created, 8 B") == 3
    request, look = said.splitlines()[1:]
    assert shlex.split(request)[:2] == ["curl", "-H"]
    name, value = shlex.split(request)[2].split(": ")
    assert call("GET", shlex.split(request)[3], None, {name: value}).status == 200
    assert "GET /documents/{id}" in stele(cluster, *shlex.split(look)[1:3])[0]
    told = shown(cluster, "trace", document.upper())
    assert [event["event"] for event in told["events"]] == ["document.created"]
    assert told["owners"]["id"] == document
    stele(cluster, "trace", document[:-1] + ("0" if document[-1] != "0" else "1"), exit_code=1)


def test_commands_accept_a_key_instead_of_an_id(cluster):
    by_key = "--key", "Grüße/1"
    document = put(cluster, "named", *by_key, "--consistency", "all")
    assert shown(cluster, "owners", *by_key) == shown(cluster, "owners", document)
    assert shown(cluster, "trace", *by_key)["owners"]["id"] == document
    stele(cluster, "rm", *by_key, "--consistency", "all")
    recovered = stele(cluster, "recover", *by_key)[0].strip()
    assert stele(cluster, "get", recovered)[0] == "named"


def test_clocks_command_reports_synchronized_clocks_as_ok(cluster):
    lines = stele(cluster, "clocks")[0].splitlines()
    assert lines
    assert all(line.endswith(" UTC  ok") for line in lines)
    assert shown(cluster, "clocks", "--confirm")["confirmed"] == [one.split()[0] for one in lines]


def test_repair_reports_its_result_as_json(cluster):
    """Progress goes to stderr."""
    out, said = stele(cluster, "repair", "a1", "-o", "json")
    repaired = json.loads(out)
    assert repaired["silent"] == []
    assert (repaired["nodes"]["a1"]["state"], repaired["nodes"]["a1"]["done"]) == ("done", 512)
    assert "a1 compared 512 partition replicas" in said


@pytest.mark.parametrize("key", ["a b", "corp/ann#2", '%41+"\\'])
def test_get_and_rm_commands_accept_a_key_instead_of_an_id(cluster, key):
    """A key may consist of any printable characters."""
    document = put(cluster, "named", "--key", key)
    again = json.loads(stele(cluster, "put", "--key", key, "-o", "json", content=b"named")[0])
    assert (again["id"], again["replayed"], again["key"]) == (document, True, key)
    assert stele(cluster, "get", "--key", key)[0] == "named"
    gone = json.loads(stele(cluster, "rm", "--key", key, "-c", "all", "-o", "json")[0])
    assert (gone["id"], gone["key"]) == (document, key)
    assert "deleted" in stele(cluster, "get", "--key", key, exit_code=1)[1]


def test_events_are_merged_by_time_and_survive_log_rotation(cluster):
    """After logrotate has copied and truncated a log, it is read again from the start."""
    for name in ("a1", "a2", "a3"):
        os.truncate(cluster.var.log_file(name), 0)
    document = put(cluster, "told")
    told = [json.loads(line) for line in events(cluster, "-o", "json")[0].splitlines()]
    times = [event["timestamp"] for event in told]
    assert times == sorted(times)
    assert {event["node"] for event in told} == {"a1", "a2", "a3"}
    (created,) = [event for event in told if event.get("document") == document]
    log = cluster.var.log_file(created["node"])
    assert log.read_text().startswith("{")
    assert created in [json.loads(line) for line in complete_lines(log)]
    table, _ = events(cluster, "--since", "1h")
    assert f"{created['node']}   document.created     document={document}" in table


def test_top_status_watch_and_events_commands_exit_on_keypress_and_restore_the_terminal(cluster):
    """They exit with code 0, whatever they were waiting for, and turn echo back on."""
    live = {
        "top": (b"deletes", b"q"),
        "status --watch": (b"3 of 3 nodes are ready", b"\x03"),
        "events": (b"node.started", b"\x03"),
    }
    with ExitStack() as opened:
        started = []
        for command, (shows, ends) in live.items():
            ours, theirs = pty.openpty()
            before, words = termios.tcgetattr(theirs), cluster.command(*command.split())
            process = opened.enter_context(
                subprocess.Popen(
                    ["setsid", "--ctty", *words],
                    cwd=cluster.directory,
                    **dict.fromkeys(("stdin", "stdout", "stderr"), theirs),
                )
            )
            opened.callback(process.kill)
            started.append((process, ours, theirs, before, shows, ends))
        for process, ours, theirs, before, shows, ends in started:
            shown, deadline_s = b"", time.monotonic() + SOON_S
            while shows not in shown and time.monotonic() < deadline_s:
                if select.select([ours], [], [], 0.1)[0]:
                    shown += os.read(ours, 65_536)
            os.write(ours, ends)
            assert process.wait(SOON_S) == 0, shown.decode()
            assert shows in shown, shown.decode()
            assert termios.tcgetattr(theirs) == before
            os.close(ours)
            os.close(theirs)


def test_streaming_commands_flush_their_output_to_a_pipe_and_exit_when_the_pipe_closes(cluster):
    """Regression: `stele events | head -1` exited with 1.

    Live tables also printed nothing to a pipe.
    """
    with ExitStack() as opened:
        started = []
        for command in ("status --watch", "top", "events", "logs --follow"):
            words, pipe = cluster.command(*command.split()), subprocess.PIPE
            started.append(subprocess.Popen(words, cwd=cluster.directory, stdout=pipe))
            opened.enter_context(started[-1])
            opened.callback(started[-1].kill)
        for process in started:
            assert process.stdout.readline().strip()
            process.stdout.close()
        assert [process.wait(SOON_S) for process in started] == [0] * 4


def test_commands_report_a_down_node_and_a_down_cluster(cluster):
    """Both are reported within seconds, with a nonzero exit code."""
    documents = [put(cluster, f"text {number}") for number in range(3)]
    assert shown(cluster, "ring")["regions"]["a"]["under_replicated"] == 0
    assert stele(cluster, "hints")[0] == "no hints are pending\n"
    measured = shown(cluster, "top", "--once", "--interval", "0.1")
    assert [node["errors_per_s"] for node in measured["nodes"]] == [0, 0, 0]
    cluster.kill("a3")
    documents.append(put(cluster, "while a3 is away", "--consistency", "two"))
    (hint,) = wait_until_held(cluster)
    assert hint["count"] >= 1
    assert "a3 does not respond" in stele(cluster, "hints", exit_code=1)[0]
    table, _ = stele(cluster, "owners", documents[-1], exit_code=1)
    assert "no response (unreachable)" in table
    assert "hint for a3" in table
    wait_until(lambda: all(cluster.view(node, "ring")["under_replicated"] for node in ("a1", "a2")))
    assert "a replica is down for" in stele(cluster, "ring", exit_code=1)[0]
    measured = shown(cluster, "top", "--once", "--interval", "0.1", exit_code=1)
    assert ["errors_per_s" in node for node in measured["nodes"]] == [True, True, False]
    out, said = events(cluster, exit_code=1)
    assert "peer.disconnected    peer=a3" in out
    assert said == "a3 does not respond (Connection refused)\n"
    stele(cluster, "down")
    events(cluster, exit_code=3)
    for command in (["ring"], ["hints"], ["top"], ["owners", documents[0]], ["rm", documents[0]]):
        out, said = stele(cluster, *command, exit_code=3)
        assert (out, "no node " in said) == ("", True), command


def wait_until_held(cluster):
    """Wait until a1 or a2 holds hints for a3, and return each holder's entry for a3."""

    def held():
        views = [cluster.view(node, "hints")["targets"] for node in ("a1", "a2")]
        return [view["a3"] for view in views if "a3" in view]

    wait_until(held)
    return held()
