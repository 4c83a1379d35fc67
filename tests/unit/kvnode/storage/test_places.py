"""One module knows every place where a node's content can be, other than its live database."""

import ast
import errno
import os
from unittest.mock import patch

import pytest

from cluster.directory import ClusterDirectory
from kvnode.storage.places import (
    PLACES_NAMED_MAX,
    SetAside,
    name_remaining,
    places_outside_database,
    unjudged_system_directories,
)
from tests.support.project import ROOT

#: The code that works in nodes' directories.
SOURCES = [
    *(path for part in ("storage", "replica") for path in ROOT.glob(f"kvnode/{part}/**/*.py")),
    *ROOT.glob("kvnode/*.py"),
    *ROOT.glob("cluster/local/*.py"),
    *ROOT.glob("cluster/hosts/members.py"),
    ROOT / "cluster/directory.py",
]
#: The calls that can put a file's content into another place.
MOVES = {"rename", "renames", "move", "link", "hardlink_to", "copy2", "copyfile", "copytree"}
#: The functions that move files without a path from ``SetAside``, and what they move.
OTHER_MOVES = {
    "_replace_database": "gets its path from unused_path_for_old_database",
    "_link_or_copy": "copies one file for recover_old_databases",
    "_replace_cluster_file": "the cluster file",
    "create": "the cluster file",
}


def nodes_of(tree, kind):
    return (node for node in ast.walk(tree) if isinstance(node, kind))


@pytest.mark.slow
def test_every_function_that_moves_or_copies_files_uses_the_list():
    bypassing = {
        function.name
        for path in SOURCES
        for function in nodes_of(
            ast.parse(path.read_text()), ast.FunctionDef | ast.AsyncFunctionDef
        )
        if MOVES & {node.attr for node in nodes_of(function, ast.Attribute)}
        and "SetAside" not in {node.id for node in nodes_of(function, ast.Name)}
    }
    assert bypassing == OTHER_MOVES.keys(), "get the path from kvnode.storage.places.SetAside"


def test_only_the_list_spells_the_names_of_places():
    prefixes = tuple(kind.value for kind in SetAside)
    spelling = {
        path.name
        for path in SOURCES
        for constant in nodes_of(ast.parse(path.read_text()), ast.Constant)
        if isinstance(constant.value, str) and constant.value.startswith(prefixes)
    }
    assert spelling == {"places.py"}


def test_the_database_that_a_local_command_archives_is_a_place(tmp_path):
    var = ClusterDirectory(tmp_path)
    directory = var.node_directory("a1")
    directory.mkdir(parents=True)
    (directory / "000005.ldb").touch()
    assert places_outside_database(directory) == []
    archived = var.archive_node_files("a1", "T")
    of_an_older_release = directory.with_name("a1.replaced-T")
    for other in (of_an_older_release, directory.with_name("a11.replaced-T")):
        other.mkdir()
    assert places_outside_database(directory) == [of_an_older_release, archived]


def test_of_the_file_systems_own_entries_only_lost_files_are_a_place(tmp_path):
    for name in ("lost+found", "@eaDir"):
        (tmp_path / name).mkdir()
    assert places_outside_database(tmp_path) == []
    (tmp_path / "lost+found" / "#1234").touch()
    assert places_outside_database(tmp_path) == [tmp_path / "lost+found"]


@pytest.mark.parametrize(
    "name", ["KEYS.0.bak", "KEYS.2", "a1.tar", "core.4711", "000005.ldb~", ".nfs0001", "@eaDir"]
)
def test_any_other_file_is_a_place_unless_it_is_empty(tmp_path, name):
    for own in ("KEYS.0", "KEYS.1", "CURRENT", "LOG", "LOG.old", "ballast", "MANIFEST-000002"):
        (tmp_path / own).write_text("data")
    (tmp_path / name).touch()
    assert places_outside_database(tmp_path) == []
    (tmp_path / name).write_text("data")
    assert places_outside_database(tmp_path) == [tmp_path / name]


@pytest.mark.parametrize("name", ["link", "000005.ldb", "LOG", ".snapshot"])
@pytest.mark.parametrize("target", ["nowhere", ".", "KEYS.0", None])
def test_link_is_a_place_wherever_it_leads(tmp_path, name, target):
    (tmp_path / "KEYS.0").touch()
    (tmp_path / "KEYS.1").symlink_to("elsewhere")
    (tmp_path / name).symlink_to(target or name)
    assert name_remaining(places_outside_database(tmp_path)) == [str(tmp_path / name)]


def test_entry_that_cannot_be_examined_stays_named(tmp_path):
    (tmp_path / "lost+found").mkdir()
    failure = OSError(errno.EIO, "failed")
    with patch("kvnode.storage.places._has_entries", side_effect=failure):
        places = places_outside_database(tmp_path)
    with patch("pathlib.Path.lstat", side_effect=failure):
        assert name_remaining(places) == [str(tmp_path / "lost+found")]


def test_places_are_named_a_few_at_a_time_and_in_valid_unicode(tmp_path):
    for number in range(PLACES_NAMED_MAX):
        (tmp_path / f"copy-{number}").write_text("data")
    (tmp_path / os.fsdecode(b"z\xff")).write_text("data")
    places = places_outside_database(tmp_path)
    assert len(name_remaining(places)) == PLACES_NAMED_MAX
    for place in places[:-1]:
        place.unlink()
    assert name_remaining(places) == [f"{tmp_path}/z\\xff"]


def test_file_systems_own_directory_is_unjudged_unless_it_is_known_to_be_empty(tmp_path):
    for name in ("lost+found", ".snapshot"):
        (tmp_path / name).mkdir()
    assert unjudged_system_directories(tmp_path) == []
    (tmp_path / ".snapshot" / "hourly").mkdir()
    assert unjudged_system_directories(tmp_path) == [tmp_path / ".snapshot"]
    scandir = os.scandir

    def as_another_user(path):
        if os.fspath(path).endswith("lost+found"):
            raise PermissionError
        return scandir(path)

    with patch("os.scandir", as_another_user):
        assert tmp_path / "lost+found" in unjudged_system_directories(tmp_path)
        assert places_outside_database(tmp_path) == []
