"""Erases documents, subjects and tenants, for ``stele erase`` and ``stele restore --replay``.

    lists.py     reads lists of ids or keys      replay.py    reads earlier receipts
    driver.py    sends an erasure to the cluster, and records the nodes' responses
    receipt.py   the verdict on those responses (``kvnode.views.verdict``), for an operator
    advice.py    the steps that remain           output.py    a receipt as text and as JSON

Invariant: a receipt records only what nodes have reported, and is true at every moment of an
erasure. It can therefore be printed after any error or interruption.
"""
