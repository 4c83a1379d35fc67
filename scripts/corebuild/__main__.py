"""Builds the core in this checkout. A failed build is reported, and the exit code is still 0."""

from functools import partial

from scripts.corebuild.build import NATIVE, build
from scripts.corebuild.options import Options

build(NATIVE, Options.read(), partial(print, flush=True))
