"""Verifies on real nodes that erased content is removed from every file, and measures the cost.

__main__.py   erases, expires and deletes documents under faults, then searches all files
scenario.py   the steps and their checks
scale.py      erases a subject, a list and a tenant from a large cluster, and measures that
population.py the documents of that cluster
audit.py      the checks of its files
traces.py     searches files for many traces at once, with traces.cc
cost.py       bytes rewritten, time and client latency while a deadline is being met
isolation.py  what the erasures of one tenant cost another, while a node is down
"""
