"""``stele events`` and ``stele logs`` merge the output of several nodes in time order."""

import io
import json
from contextlib import closing, redirect_stdout
from operator import itemgetter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from cluster.admin import polling
from cluster.admin.api import NoResponse
from cluster.admin.cluster import ClusterUnreachable
from cluster.commands import logs
from cluster.commands.options import Invocation, OutputFormat
from cluster.local.logfiles import LogFile
from kvnode.admin.events import EventRingBuffer
from kvnode.config.template import render_cluster_file
from kvnode.views.nodes import LogLine
from kvnode.views.poller import Poller
from tests.support.admin import cluster_of_file, fake_admin_api
from tests.support.cluster_views import SNAPSHOT
from tests.support.commands import SETTINGS, stele

NODES = SETTINGS.node


ROTATIONS = ("rename", "rename and create", "rename and delete", "copytruncate")


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(ROTATIONS), *[st.integers(0, 3)] * 3), max_size=4))
def test_following_logs_shows_every_line_once_across_rotations(tmp_path_factory, rotations):
    """Lines are written before the rotation, before the process reopens its log, and after."""
    var = tmp_path_factory.mktemp("var")
    (var / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    (var / "log").mkdir()
    path, written = var / "log/a1.log", []

    def write(log, count):
        for _ in range(count):
            written.append(f"line {len(written)}")
            log.write(f"{written[-1]}\n".encode())

    def rotate(poll, _):
        log = path.open("ab", buffering=0)
        for number, (kind, before, between, after) in enumerate(rotations):
            write(log, before)
            if kind == "copytruncate":
                # Lines that were not read before the truncation exist only in the copy.
                poll()
                log.truncate(0)
            else:
                old = path.rename(f"{path}.{number}")
                if kind == "rename and create":
                    path.touch()
                if between % 2:
                    poll()
                write(log, between)
                log.close()
                log = path.open("ab", buffering=0)
                if kind == "rename and delete":
                    old.unlink()
            write(log, after)
            poll()
        log.close()

    path.touch()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as shown:
        patch.setattr(logs, "watch", rotate)
        logs.show_logs(Invocation(var, OutputFormat.JSON), ["a1"], follow=True)
    assert [json.loads(line)["text"] for line in shown.getvalue().splitlines()] == written


def test_following_logs_waits_until_a_line_is_complete(tmp_path):
    path = tmp_path / "a1.log"
    path.write_text("1\n2\n3")
    with closing(LogFile(path)) as file, path.open("ab", buffering=0) as log:
        assert file.tail(1) == ["2"]
        log.write(b"0\n4")
        assert file.read_new_lines() == ["30"]
        log.truncate(0)
        log.write(b"5\n")
        assert file.read_new_lines() == ["4", "5"]


def test_logs_command_shows_the_requested_number_of_lines_even_if_they_are_long(tmp_path, capsys):
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    (tmp_path / "log").mkdir()
    lines = [f"{number}" * 40_000 for number in range(5)]
    (tmp_path / "log/a1.log").write_text("\n".join(lines))
    shown, _ = stele(capsys, "logs", "a1", "-n", "3", "-o", "json", "--var", str(tmp_path))
    assert [json.loads(line)["text"] for line in shown.splitlines()] == lines[2:]


def test_logs_are_merged_by_time_and_lines_without_a_timestamp_stay_with_their_entry(
    tmp_path, capsys
):
    """Stopped nodes are included, as their last line says why.

    Tracebacks must stay in one piece.
    """
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    (tmp_path / "log").mkdir()
    event = '{{"event": "{}", "level": "info", "timestamp": "2026-01-01T00:00:0{}Z"}}\n'
    first, last = event.format("node.started", 1), event.format("node.stopped", 3)
    (tmp_path / "log" / "a1.log").write_text(f"{first}Traceback:\n  \x1b[2J\n{last}half a li")
    (tmp_path / "log" / "a2.log").write_text(event.format("node.started", 2))
    (tmp_path / "log" / "edge.log").write_text("2026-01-01T00:00:02.500Z warning caught SIGINT\n")
    var = ("--var", str(tmp_path))
    out, err = stele(capsys, "logs", *var)
    assert "a3 has no log in" in err
    order = ["node.started", "Traceback:", r"\x1b[2J", "node.started", "caught SIGINT"]
    order += ["node.stopped", "half a li"]
    assert all(word in line for line, word in zip(out.splitlines(), order, strict=True)), out
    out, _ = stele(capsys, "logs", "a1", "-n", "2", "-o", "json", *var)
    events = [json.loads(line).get("event") for line in out.splitlines()]
    assert events == ["node.stopped", None]
    assert "a3 has no log in" in stele(capsys, "logs", "a3", *var, exit_code=1)[1]
    assert "has no node a7" in stele(capsys, "logs", "a7", *var, exit_code=2)[1]


def serve_events(patch, rings, down=()):
    """Answer polls from event rings, in pages of two events."""

    def respond(node, request):
        if node.id in down:
            raise NoResponse("Connection refused")
        ring = rings[node.id]
        page = ring.events_after(ring.resume_position(request.target.partition("after=")[2])[0], 2)
        return replace(
            SNAPSHOT, events=[LogLine(ring.id_of(event), event.json_line) for event in page]
        )

    fake_admin_api(patch, respond)
    patch.setattr(polling, "EVENTS_PER_RESPONSE_MAX", 2)


@settings(max_examples=30)
@given(st.lists(st.none() | st.sampled_from([node.id for node in NODES])))
def test_events_command_prints_each_event_once_and_in_order(steps):
    """Each step is an event on the named node, or a poll (None)."""
    rings = {node.id: EventRingBuffer("b00t") for node in NODES}

    poller, told = Poller(NODES), []
    with pytest.MonkeyPatch.context() as patch:
        serve_events(patch, rings)
        for number, name in enumerate([*steps, None]):
            if name is None:
                news = logs._poll_events(cluster_of_file(None), poller, {}).values()
                every = [json.loads(line) for its in news for line in its]
                told += [one["number"] for one in sorted(every, key=itemgetter("timestamp"))]
            else:
                line = {"timestamp": f"2026-01-01T00:00:{number:06}Z", "number": number}
                rings[name].append(json.dumps(line))
    assert told == [number for number, name in enumerate(steps) if name is not None]


def test_events_command_reports_a_node_outage_and_its_end_only_once(monkeypatch, capsys):
    """If no node responds at the start, there is nothing to follow."""
    down = {node.id for node in NODES}
    rings = {node.id: EventRingBuffer("b00t") for node in NODES}
    for ring in rings.values():
        ring.append('{"timestamp": "2026-01-01T00:00:00Z"}')
    serve_events(monkeypatch, rings, down)
    poller, silent = Poller(NODES), {}
    with pytest.raises(ClusterUnreachable):
        logs._poll_events(cluster_of_file(None), poller, silent)
    down -= {"a1", "a2"}
    assert sum(map(len, logs._poll_events(cluster_of_file(None), poller, silent).values())) == 2
    assert not any(logs._poll_events(cluster_of_file(None), poller, silent).values())
    assert list(silent) == ["a3"]
    down.clear()
    logs._poll_events(cluster_of_file(None), poller, silent)
    assert not silent
    said = capsys.readouterr().err.splitlines()
    assert said == ["a3 does not respond (Connection refused)", "a3 is back"]


@pytest.mark.parametrize(("since", "named"), [("99999d", ["a1", "a2"]), ("1s", [])])
def test_events_command_reports_events_lost_to_eviction_or_a_restart(
    tmp_path, monkeypatch, capsys, since, named
):
    (tmp_path / "cluster.toml").write_text(render_cluster_file(SETTINGS))
    rings = {node.id: EventRingBuffer("b00t", kept_max=3) for node in NODES}
    event = {"event": "node.started", "level": "info", "timestamp": "2020-01-01T00:00:00Z"}
    for name, count, incarnation in (("a1", 4, 1), ("a2", 1, 2), ("a3", 3, 1)):
        for _ in range(count):
            rings[name].append(json.dumps(event | {"incarnation": incarnation}))
    serve_events(monkeypatch, rings)
    _, err = stele(capsys, "events", "--no-follow", "--since", since, "--var", str(tmp_path))
    notes = [line for line in err.splitlines() if not line.startswith(("period:", "local:"))]
    assert [line.partition(" no longer has")[0] for line in notes] == named
