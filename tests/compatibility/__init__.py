"""Compares what programs see of this tree with what they saw of released ones.

probes/         one program that uses Stele in many ways, and records the outcomes
differences.py  which changes of an outcome can break a program
accepted.py     the differences that are intended, each with its reason
"""
