"""Mutation testing: makes small changes to the code, and reports those that no test detects.

``mistakes`` generates mutants of Python code, and applies them in memory. ``forks`` runs each
mutant in a forked process. ``reach`` records which tests cover which block of code. ``selection``
chooses the code, the tests and the sample, and ``verdicts`` prints the results. ``harmless`` lists
the survivors that need no test.

For the C++ core, ``cxx`` generates the mutants, and ``native`` builds and tests each one.
"""
