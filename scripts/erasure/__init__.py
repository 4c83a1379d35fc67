"""Shows on real nodes that erased content leaves every file, and measures what that costs.

__main__.py   erases, expires and deletes documents under faults, then searches all files
search.py     the search, which looks into compressed tables, logs and backups
cost.py       bytes rewritten, time and client latency while a deadline is being met
"""
