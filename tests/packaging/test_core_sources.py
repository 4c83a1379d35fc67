"""Where the core's build takes its toolchain from. Programs are fakes, so nothing is downloaded."""

import json
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.corebuild import apt, conda, sources, system
from scripts.corebuild.cache import Cache
from scripts.corebuild.commands import BuildError, run, summary
from scripts.corebuild.compiler import Compiler
from scripts.corebuild.options import ROOT, Options
from scripts.corebuild.toolchain import Toolchain


class Machine:
    """The sources ``working`` pass the probe; apt and conda have to be downloaded once."""

    def __init__(self, monkeypatch, cache):
        self.working, self.downloads, self.options = set(), [], Options(cache)
        monkeypatch.setattr(system, "toolchain", lambda _: Toolchain("system", ()))
        monkeypatch.setattr(system, "shared_toolchain", lambda _: Toolchain("shared", ()))
        monkeypatch.setattr(apt, "toolchain", lambda _, cache: self.fetch("apt", cache))
        monkeypatch.setattr(
            conda,
            "toolchain",
            lambda _, cache, with_compiler: self.fetch("conda" + "-g++" * with_compiler, cache),
        )
        monkeypatch.setattr(Compiler, "check", lambda compiler: self.check(compiler.toolchain))

    def fetch(self, name, cache):
        cache.entry(name, lambda _: self.downloads.append(name))
        return Toolchain(name, ())

    def check(self, toolchain):
        if toolchain.description not in self.working:
            raise BuildError(f"{toolchain.description} is broken")

    def chosen(self, **options):
        return sources.find_compiler(replace(self.options, **options), print).toolchain.description


@pytest.fixture
def machine(monkeypatch, tmp_path):
    return Machine(monkeypatch, tmp_path)


ORDER = ["system", "shared", "apt", "conda", "conda-g++"]


@pytest.mark.parametrize("first", range(len(ORDER)), ids=ORDER)
def test_build_uses_the_first_toolchain_that_works_and_downloads_it_only_once(machine, first):
    machine.working = set(ORDER[first:])
    assert [machine.chosen(), machine.chosen(), machine.chosen(offline=True)] == [ORDER[first]] * 3
    assert machine.downloads == ORDER[2 : first + 1]


def test_cached_toolchain_is_preferred_to_a_download(machine):
    machine.working = {"apt", "conda"}
    assert machine.chosen(sources=("conda",)) == machine.chosen() == "conda"
    assert machine.downloads == ["conda"]


def test_an_offline_build_downloads_nothing(machine):
    machine.working = set(ORDER[2:])
    with pytest.raises(BuildError, match=r"shared is broken; apt: .*STELE_OFFLINE.*; conda: "):
        machine.chosen(offline=True)
    assert machine.downloads == []


def test_build_does_not_fall_back_to_another_compiler_if_the_user_chose_one(machine):
    machine.working = {"conda-g++"}
    with pytest.raises(BuildError, match="apt: apt is broken; conda: conda is broken"):
        machine.chosen(compiler=("clang++",))


def test_an_interrupted_download_is_started_again(tmp_path):
    def interrupted(path):
        (path / "half").touch()
        raise BuildError("connection reset")

    cache = Cache(tmp_path, may_download=True, report=print)
    with pytest.raises(BuildError):
        cache.entry("entry", interrupted)
    path = cache.entry("entry", lambda path: (path / "whole").touch())
    assert [file.name for file in path.glob("[!.]*")] == ["whole"]


#: The system's lists are missing, and `update` fails for one source but gets the others.
APT_GET = """#!/bin/sh
case "$*" in
  *" update") touch "$HOME/updated"; echo "E: Failed to fetch a third party" >&2; exit 100;;
  *Dir::State::Lists*download*) [ -e "$HOME/updated" ] && cp "$HOME"/*.deb . && exit;;
esac
echo "E: Unable to locate package libleveldb-dev" >&2; exit 100
"""


@pytest.fixture
def fake_apt(monkeypatch, tmp_path):
    (tmp_path / "apt-get").write_text(APT_GET)
    (tmp_path / "apt-get").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path))
    return Options(tmp_path / "cache", compiler=("true",))


@pytest.mark.needs("dpkg-deb")
def test_apt_packages_are_unpacked_even_without_system_package_lists(fake_apt, tmp_path):
    files = {
        "DEBIAN/control": "Package: db\nVersion: 1\nArchitecture: all\n",
        "usr/lib/some-arch/libleveldb.a": "",
        "usr/share/doc/libleveldb-dev/copyright": "LevelDB's notice",
    }
    for name, text in files.items():
        (tmp_path / "db" / name).parent.mkdir(parents=True)
        (tmp_path / "db" / name).write_text(text)
    run("dpkg-deb", "--nocheck", "--build", tmp_path / "db", tmp_path / "db_1_all.deb")
    lines = []
    toolchain = apt.toolchain(fake_apt, Cache(fake_apt.cache, True, lines.append))
    assert Path(toolchain.link_flags[0].removeprefix("-L"), "libleveldb.a").is_file()
    assert [file.read_text() for file in toolchain.licences["LevelDB"]] == ["LevelDB's notice"]
    assert "libleveldb-dev libsnappy-dev libssl-dev" in lines[0]
    assert "db_1_all.deb" in lines[-1]


def test_a_failed_apt_update_is_reported_as_the_cause(fake_apt):
    with pytest.raises(BuildError, match="apt-get: E: Failed to fetch"):
        apt.toolchain(fake_apt, Cache(fake_apt.cache, True, print))


def test_conda_packages_are_pinned_by_version_and_hash():
    pinned = json.loads(conda.PINS.read_text())
    assert "linux-64" in pinned
    for subdir, pins in pinned.items():
        assert {pin["group"] for pin in pins} == {"libraries", "compiler", "python", "runtime"}
        for pin in pins:
            assert re.fullmatch(rf"({subdir}|noarch)/[\w+-]+-\d[\w.]*-\w+\.conda", pin["path"])
            assert re.fullmatch(r"[0-9a-f]{64}", pin["sha256"])


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        (
            "In file a:\na.cc:1: fatal error: db.h: missing\nterminated.\n",
            "a.cc:1: fatal error: db.h: missing",
        ),
        (
            "ld: cannot find -lleveldb\ncollect2: error: ld returned 1\n",
            "ld: cannot find -lleveldb",
        ),
        (
            "Traceback:\n  File x\nOSError: GLIBC_2.36 not found\n\n",
            "OSError: GLIBC_2.36 not found",
        ),
        ("", ""),
    ],
)
def test_build_failure_summary_shows_the_cause(output, cause):
    assert summary(output) == cause


def test_build_options_are_read_from_environment_variables(tmp_path):
    assert Options.read({"HOME": str(tmp_path)}) == Options(tmp_path / ".cache" / "stele")
    variables = {"STELE_OFFLINE": "1", "STELE_CORE_SOURCES": "conda, apt", "CXX": "ccache g++"}
    assert Options.read({"XDG_CACHE_HOME": str(tmp_path), **variables}) == Options(
        tmp_path / "stele", ("conda", "apt"), offline=True, compiler=("ccache", "g++")
    )
    assert not Options.read({"STELE_OFFLINE": "0"}).offline
    assert Options.read({"STELE_CORE_SOURCES": "none"}).sources == ()
    with pytest.raises(SystemExit, match="unknown source: 'yum'"):
        Options.read({"STELE_CORE_SOURCES": "yum"})
    assert Options.read({"STELE_REQUIRE_CORE": "1"}).required
    with pytest.raises(SystemExit, match="Unset one of them"):
        Options.read({"STELE_REQUIRE_CORE": "1", "STELE_CORE_SOURCES": "none"})


@pytest.mark.parametrize("variables", [{}, {"HOME": "/dev/null"}])
def test_cache_is_in_the_source_tree_if_there_is_no_usable_home_directory(variables):
    assert Options.read(variables).cache == ROOT / "build" / "cache"


def test_the_build_imports_only_the_standard_library():
    """It runs while pip is still installing everything else."""
    command = [sys.executable, "-S", "-c", "import scripts.corebuild.build"]
    subprocess.run(command, cwd=ROOT, check=True)


@pytest.mark.parametrize(
    ("private", "archives"),
    [("-ldl -pthread", []), ("-lz -lzstd -ldl -pthread", ["-l:libz.a", "-l:libzstd.a"])],
    ids=["Debian 12", "Debian 13"],
)
def test_static_openssl_is_followed_by_the_libraries_that_it_needs(tmp_path, private, archives):
    (tmp_path / "pkgconfig").mkdir()
    (tmp_path / "pkgconfig" / "libcrypto.pc").write_text(f"Libs.private: {private}\n")
    flags = system.static_link_flags(system.openssl_dependencies(tmp_path))
    assert flags[flags.index("-l:libcrypto.a") + 1 :] == (*archives, "-ldl")
