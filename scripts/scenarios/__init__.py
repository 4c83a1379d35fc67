"""Failure scenarios on real processes: no acknowledged write is lost, no delete is undone.

Each scenario is a function whose docstring describes the steps and the expected result. It runs on
its own local cluster, with retention times shortened to seconds. Run the scenarios with ``python -m
scripts.scenarios``; CI runs them in ``tests/cluster/test_chaos.py``.
"""
