"""Checks that programs which follow the last release's manual work with this tree.

probes/           one program that uses what that manual shows, and records the outcomes
differences.py    which changes of an outcome can break a program
test_releases.py  compares the probes' outcomes, also with clients and nodes of different releases
test_manual.py    runs that manual's examples with this tree
accepted.py       the intended changes, each with its upgrade step
"""
