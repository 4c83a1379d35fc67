"""Verifies on real nodes that erased content is removed from every file, and measures the cost.

__main__.py   erases, expires and deletes documents under faults, then searches all files
scenario.py   the steps and their checks
cost.py       bytes rewritten, time and client latency while a deadline is being met
"""
