"""Tests of the packages built from this tree, and of how they work once installed."""
