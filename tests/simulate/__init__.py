"""Plays many seeded histories of simulated clusters, and explains those that fail.

    case.py one history: its kind, its seed, and the faults to inject tally.py outcomes added up
    reduction.py from a failure with many faults to one with few corpus.py failures that were once
    found, which CI plays again growth.py measures clusters that are too large for one machine

The simulation itself is ``tests.simulation``. These commands run from the root of the project.
"""
