"""Mutation testing: makes small changes to the code, and reports those that no test detects.

``mistakes`` generates mutants of Python code, and applies them in memory. ``forks`` runs each
mutant in a forked process. ``reach`` records which tests cover which block of code. ``selection``
chooses the code, the tests and the sample, and ``verdicts`` prints the results. ``harmless`` lists
the survivors that need no test.

For the C++ core, ``cxx`` generates the mutants, and ``native`` builds and tests each one.

The first run records the coverage, which takes minutes. It is saved in ``mutants/``, so the next
run continues from there. A seed selects other mutants once the code has changed.

A Python mutant is *killed* if a test fails, passes without the mutation, and fails again with it,
or if a test exceeds three times its usual CPU time plus 10 s. "SURVIVED 40 of 70 tests" means that
40 of the relevant tests fitted in the budget, and passed. It is "UNDECIDED" if a test crashed or
exceeded its wall-clock limit, which a busy machine can cause.
"""
