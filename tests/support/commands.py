"""Runs ``stele`` in the test's process, for commands that need no running cluster."""

import io

import pytest

from cluster import __main__ as entry
from cluster.planner import plan_cluster

SETTINGS = plan_cluster(cluster_id="ab" * 16, nodes=3, regions=1, port_base=8000, config=None)


def stele(capsys, *arguments, exit_code=0, content=b""):
    """Run a command, check its exit code, and return what it has printed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.argv", ["stele", *arguments])
        patch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
        with pytest.raises(SystemExit) as ended:
            entry.main()
    printed = capsys.readouterr()
    assert (ended.value.code or 0) == exit_code, printed
    return printed.out, printed.err
