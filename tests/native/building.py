"""Builds C++ with sanitizers and with warnings as errors, using the toolchain of the core."""

import os
import subprocess
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from kvnode.native import NO_CORE_WARNING, core
from scripts.corebuild.compiler import Compiler
from scripts.corebuild.options import Options
from scripts.corebuild.sources import find_compiler
from scripts.corebuild.toolchain import LANGUAGE_FLAGS

CORE = Path(__file__).parents[2] / "kvnode" / "native"
_CHECKS = [
    *("-O0", "-g1", "-Wall", "-Wextra", "-Wconversion", "-Werror"),
    *("-fsanitize=address,undefined", "-fno-sanitize-recover=all"),
]
#: Cancels the release flags that would turn off assertions and some checks of the sanitizers.
_NOT_RELEASE = ["-UNDEBUG", "-fno-wrapv", "-frtti"]
#: Where the core could not be built, neither can its tests.
needs_core = pytest.mark.skipif(core is None, reason=NO_CORE_WARNING)


@cache
def toolchain():
    """The compiler and the libraries, which the core's build has found or left in the cache."""
    return find_compiler(Options.read(), print).toolchain


def compile_command(*flags):
    """The start of a command that compiles against the core's libraries; ``flags`` come first."""
    chosen = toolchain()
    own = Options.read().compile_flags
    return [*chosen.compiler, *flags, *LANGUAGE_FLAGS, *chosen.compile_flags, *own]


def built(to, *sources, link_flags=()):
    """Build a program at the path ``to``."""
    options = Options.read()
    checked = replace(options, compile_flags=(*_CHECKS, *_NOT_RELEASE, *options.compile_flags))
    # The core's compiler caches object files, so only changed sources are compiled again.
    objects = Compiler(toolchain(), checked, hardened=False).compile(sources)
    command = compile_command(*_CHECKS)
    search = [f"-Wl,-rpath,{library.parent}" for library in toolchain().bundled[:1]]
    libraries = [*options.link_flags, *toolchain().link_flags, *search, "-pthread"]
    subprocess.run([*command, *link_flags, *objects, *libraries, "-o", to], check=True)
    return to


def built_core(directory):
    """Build the module ``core`` in a directory that can be put on PYTHONPATH."""
    shared = ("-shared", "-Wl,--exclude-libs,ALL")
    return built(directory / "core.abi3.so", *CORE.glob("*.cc"), link_flags=shared)


def sanitized_environment(module):
    """The environment in which Python, which is built without sanitizers, imports ``module``."""
    query = [*toolchain().compiler, "-print-file-name=libasan.so"]
    return os.environ | {
        "PYTHONPATH": str(module.parent),
        "LD_PRELOAD": subprocess.check_output(query, text=True).strip(),
        "PYTHONMALLOC": "malloc",
        "ASAN_OPTIONS": "detect_leaks=0",
    }
