"""Loading files into real nodes: nothing is lost or duplicated, and every error is reported."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cluster.loading.documents import Document
from cluster.loading.files import find_input_files, parse_input_files
from cluster.loading.formats import InputOptions
from cluster.loading.keys import protect_key
from scripts.stage.cluster import call, wait_until

pytestmark = pytest.mark.cluster

COUNT = 6_000


@pytest.fixture
def fortunes(tmp_path):
    """Enough texts for a load that takes a second or two."""
    path = tmp_path / "fortunes"
    path.write_text("".join(f"Saying {n}\n\t-- é{'x' * 500}\n%\n" for n in range(COUNT)))
    return path


def _command(cluster, *arguments):
    options = ["--var", str(cluster.var.root), "--patience-s", "20"]
    return [sys.executable, "-m", "cluster", "load", *options, *map(str, arguments)]


def _load(cluster, *arguments, exit_code=0):
    """Run a load, and return the counts of its summary and its full output."""
    done = cluster.stele("load", *map(str, arguments), exit_code=exit_code)
    return _counts(done.stdout), done.stdout + done.stderr


def _counts(printed):
    lines = re.findall(r"^([a-z][a-z ]*?) +([\d,]+)(?:  .*)?$", printed, re.MULTILINE)
    return {name: int(count.replace(",", "")) for name, count in lines}


def _is_stored(cluster, document):
    url, plain = cluster.http_url("a1"), document.idempotency_key
    (hashed,) = call("POST", f"{url}/keys/hash", {"keys": [plain]}).json["hashes"]
    return call("GET", f"{url}/documents?key={protect_key(plain, hashed)}").status == 200


def _documents(path):
    return [
        one
        for one in parse_input_files(find_input_files([path]), InputOptions())
        if isinstance(one, Document)
    ]


def test_interrupted_load_continues_when_the_command_is_run_again(single, fortunes):
    """Documents that were already stored are recognised by their keys."""
    texts = _documents(fortunes)

    with subprocess.Popen(
        _command(single, fortunes), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as load:
        wait_until(lambda: _is_stored(single, texts[COUNT // 10]))
        load.send_signal(signal.SIGINT)
        _, said = load.communicate(timeout=30)

    assert load.returncode == 130
    stored = re.fullmatch(
        r"stele: interrupted; ([\d,]+) of 6,000 documents are stored\. Run the same command to "
        r"continue\.\n",
        said,
    )
    assert stored, said
    counts, _ = _load(single, fortunes)
    # The command counts what was acknowledged, and that may still be nothing.
    assert counts["already there"] >= max(1, int(stored[1].replace(",", "")))
    assert counts["created"] == COUNT - counts["already there"]
    assert counts["read back"] == COUNT


def test_load_reports_invalid_lines_and_loads_the_rest(single, tmp_path):
    """Lines rejected by the command and by the cluster appear in one list."""
    directory = tmp_path / "input"
    directory.mkdir()
    (directory / "fortunes").write_bytes(
        b"good\n%\n" + b"x" * 2049 + b"\n%\nna\xefve\n%\ngood\n%\n"
    )
    (directory / "menu.csv").write_text("content\nBœuf\nBœuf\n")
    lines: list[object] = [
        {"content": "also good", "idempotency_key": "my key", "ttl_seconds": 3600},
        {"content": "too short a life", "ttl_seconds": 0},
        {"content": "bad key", "idempotency_key": "é" * 128},
        {"content": 5},
        {"content": "", "idempotency_key": "empty"},
    ]
    (directory / "docs.jsonl").write_text("\n".join(map(json.dumps, lines)) + "\n{\n")

    listing = tmp_path / "ids.jsonl"
    counts, printed = _load(single, directory, "--ids", listing, exit_code=1)

    assert counts == {
        "created": 4,
        "already there": 0,
        "duplicates": 2,
        "refused": 6,
        "read back": 4,
    }
    again = single.stele("load", str(directory), "-o", "json", exit_code=1)
    stored = [json.loads(line) for line in listing.read_text().splitlines()]
    assert json.loads(again.stdout)["stored"] == stored
    first, *_, menu, other = stored
    assert first["idempotency_key"] == "my key"
    assert (Path(first["file"]).name, first["line"], first["object"]) == ("docs.jsonl", 1, None)
    assert call("GET", f"{single.http_url('a1')}/documents/{menu['id']}").json["content"] == "Bœuf"
    assert other == menu | {"line": 3}
    line = re.compile(rf"^refused {re.escape(str(directory))}/(\S+): .", re.MULTILINE)
    assert line.findall(printed) == [
        *("docs.jsonl:2", "docs.jsonl:3", "docs.jsonl:4", "docs.jsonl:6"),
        *("fortunes:3", "fortunes:5"),
    ]
    assert "6 refused for the reasons above, 4 accepted" in printed
