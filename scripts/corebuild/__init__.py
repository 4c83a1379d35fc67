"""Builds the native core (``kvnode/native``), and downloads what that needs, without root.

``setup.py`` and ``python -m scripts.corebuild`` both call ``build.py``. docs/reference/build.md
describes the behaviour.

    build.py          builds the core into a directory, or records there why it could not
    options.py        the environment variables
    sources.py        picks the first toolchain that works
    toolchain.py      a compiler with its flags and libraries
    system.py, apt.py, conda.py    the sources of a toolchain
    conda_install.py  runs py-rattler, in a process of its own
    conda_pin.py      regenerates conda-pins.json
    runtime.py        the Python that ``make package`` puts into stele.pyz
    compiler.py       parallel compilation with an object cache; probe.cc tests a toolchain
    loadcheck.py      checks that a built library loads
    notices.py        the licence notices of the linked libraries
    cache.py, commands.py          cached downloads; running programs

This package runs before anything is installed, so it imports only the standard library.
"""
