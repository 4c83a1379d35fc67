"""Verifies on real nodes that erased content is removed from every file.

__main__.py   erases, expires and deletes documents under faults, then searches all files
scenario.py   the steps and their checks
scale.py      erases a subject, a list and a tenant from a large cluster, and measures that
population.py the documents of that cluster
audit.py      the checks of its files
traces.py     searches files for many traces at once, with traces.cc
"""
