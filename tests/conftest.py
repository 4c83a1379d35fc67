"""Pytest hooks and settings for all tests."""

import gc
import os
import signal
import sys
import zlib
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from scripts.stage.processes import kill_all_under
from tests.suites import is_slow

# Failed assertions in helpers show their values, as those in test files do. Some ablations match
# those messages. This must precede the first import of a helper.
pytest.register_assert_rewrite(
    *("tests.support", "tests.simulation.support", "tests.clients.drivers"),
    *("tests.cluster.documents", "tests.examples.accounts", "tests.http.bulk"),
    *("tests.packaging.environments", "tests.redis.support"),
)

from tests.support.forking import Forking  # noqa: E402
from tests.support.tools import require  # noqa: E402

# As in a shell with the environment activated: commands are printed as ``stele``, not by its path.
os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

# aiohttp reads the certificates of all authorities as it is imported, and so each process takes
# 50 ms longer to start. The tests know only authorities of their own.
_CERTIFICATE_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR")
for _name in _CERTIFICATE_VARIABLES:
    # Save the user's value in the environment, because workers start after it is replaced.
    os.environ.setdefault(f"USERS_{_name}", os.environ.get(_name, ""))
    os.environ[_name] = os.devnull

# `stele doctor` must not write to the user's home. Without a record, it prints every note.
os.environ["XDG_STATE_HOME"] = os.devnull

# A busy machine must not fail a property, so nothing limits the time of an example.
_UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
# Use the same examples in every run, so that only a code change can cause a new failure. Run
# ``pytest --hypothesis-profile=explore`` now and then to try new examples.
settings.register_profile("repeatable", _UNTIMED, derandomize=True, max_examples=60)
settings.register_profile("explore", _UNTIMED, max_examples=1000)
settings.load_profile("repeatable")

#: With more workers than this, the tests with real processes finish last.
_COMPUTING_MAX = 8
#: The files whose tests start their own clusters are spread over this many groups.
_OWN_CLUSTER_GROUPS = 2
_FORKING = pytest.StashKey[Forking]()


@pytest.fixture
def system_certificates(monkeypatch):
    """Restore the user's authorities, for a program that downloads or rejects an empty list."""
    for name in _CERTIFICATE_VARIABLES:
        if value := os.environ[f"USERS_{name}"]:
            monkeypatch.setenv(name, value)
        else:
            monkeypatch.delenv(name)


def _is_quick_run(config):
    return config.option.markexpr == "not slow and not long"


def pytest_xdist_auto_num_workers(config):
    """Use one worker per core, plus one per group of real-process tests, which mostly wait."""
    groups = 1 if _is_quick_run(config) else 3
    return groups + min(len(os.sched_getaffinity(0)), _COMPUTING_MAX)


def pytest_ignore_collect(collection_path, config):
    """Skip the slow files in a quick run. None leaves the decision to pytest."""
    is_module = collection_path.suffix == ".py"
    return (is_module and _is_quick_run(config) and is_slow(collection_path)) or None


def pytest_collection(session):
    """Have each worker begin with other modules, so that they don't all compile the same ones."""
    gc.disable()
    if worker := os.environ.get("PYTEST_XDIST_WORKER"):
        tops = [Path(one.partition("::")[0]).resolve() for one in session.config.args]
        files = sorted(file for top in tops for file in top.rglob("test_*.py"))
        files = [file for file in files if not pytest_ignore_collect(file, session.config)]
        first = len(files) * int(worker[2:]) // int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        for file in files[first:] + files[:first]:
            place = file.relative_to(session.config.rootpath).with_suffix("")
            # Any import error is reported when the module's tests are collected.
            with suppress(Exception, pytest.skip.Exception):
                import_module(".".join(place.parts))


def pytest_configure(config):
    """Let SIGTERM end a run as Ctrl-C does, together with the processes that it has started.

    A shell makes its background jobs ignore Ctrl-C. The processes that are tested here would
    inherit that, and some of them are to be interrupted.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.default_int_handler)
    config.stash[_FORKING] = Forking()
    config.stash[_FORKING].install()


def pytest_itemcollected(item):
    if is_slow(item.path, starts_cluster=bool(item.get_closest_marker("cluster"))):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(items):
    """Run real-process tests in a few groups, because they are timing-sensitive.

    The tests that share a cluster form one group. The groups run first, followed by the tests that
    compile code. Otherwise one of them would finish long after all other tests.
    """
    items.sort(
        key=lambda one: not (one.get_closest_marker("cluster") or "native" in one.path.parts)
    )
    for item in items:
        if item.get_closest_marker("cluster"):
            uses = {*item.fixturenames, item.path.parent.name}
            own = f"own {zlib.crc32(item.path.name.encode()) % _OWN_CLUSTER_GROUPS}"
            line = "two" if uses & {"two", "edge"} else "shared" if "shared" in uses else own
            item.add_marker(pytest.mark.xdist_group(f"real processes: {line}"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.config.stash[_FORKING].is_enabled = not item.get_closest_marker("real_starts")
    for marker in item.iter_markers("needs"):
        require(*marker.args)


def pytest_collection_finish():
    """Reduce garbage collection, and exclude modules and tests from it, as they are never freed."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)
    gc.enable()


def pytest_unconfigure(config):
    """Leave no process behind: after Ctrl-C, a worker has ten seconds to end what it started."""
    config.stash[_FORKING].close()
    directory = config._tmp_path_factory._basetemp
    if directory is not None:
        kill_all_under(directory)
