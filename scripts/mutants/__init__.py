"""Makes small mistakes in the code, one at a time, and tells which of them no test notices.

``mistakes`` finds the places, and makes a mistake in memory. ``forks`` copies the process, so that
it is gone afterwards. ``reach`` knows which tests run which block of the code.

For the C++ core, ``cxx`` finds the places, and ``native`` builds and tests each mutant.
"""
