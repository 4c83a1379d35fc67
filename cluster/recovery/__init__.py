"""Recovers the documents that were deleted in a period, for ``stele recover --since``.

    driver.py     searches all nodes, keeps the plan, and has a node carry it out
    misses.py     explains why a search has found nothing
    timeline.py   counts the deletes over time

The nodes' side is in ``kvnode.admin.recovery_search`` and ``kvnode.admin.period_recovery``.
"""
