"""The commands for single documents start quickly only as long as they import little."""

import json
import subprocess
import sys

import pytest

from cluster.planner import plan_cluster
from kvnode.config.template import render_cluster_file

#: Runs a command up to its request, then prints a message as `put` and `rm` do, and the modules.
PROGRAM = """
import json, sys
from types import SimpleNamespace
from cluster.__main__ import main
from cluster.admin.erasure import ErasureClient
from cluster.commands import access
from cluster.terminal import print_stderr

def fetch_view(node, request, _):
    return request.route.response_type()(node.id, True, {}, [])

access.api.send = fetch_view
ErasureClient.fetch_cluster_info = lambda _: SimpleNamespace(record_version=3)
ErasureClient.look_up = lambda *_: None

def send(client, request):
    print_stderr("message")
    print(json.dumps(sorted(sys.modules)), file=sys.stderr)
    raise SystemExit(0)

access.BlockingCore.send = send
main()
"""
SLOW = {
    *("aiohttp", "asyncio", "cryptography", "ctypes", "jwt", "rich", "structlog"),
    *("cluster.backup", "cluster.edge", "cluster.local", "cluster.loading.sending"),
    *("kvnode.node", "kvnode.security.listener", "kvnode.storage", "kvnode.views.nodes"),
}


@pytest.mark.slow
@pytest.mark.parametrize("command", ["get", "put", "rm", "take", "secret take"])
def test_document_commands_import_no_slow_module(tmp_path, command):
    settings = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=1, port_base=8000, config=None)
    (tmp_path / "cluster.toml").write_text(render_cluster_file(settings))
    words = [*command.split(), "--purpose" if "secret" in command else "--key", "k"]
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *words, "--cluster", tmp_path],
        input="content",
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.startswith("message\n")
    # Only `put` reads files, with the decoders of `stele load`.
    slow = SLOW if command == "put" else SLOW | {"cluster.loading"}
    assert slow & set(json.loads(done.stderr.removeprefix("message\n"))) == set()
