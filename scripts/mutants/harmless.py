"""The surviving mutants that are known to be harmless. The reasons are model-labelled.

An id is a hash of the mutated text and its file, so an entry stops matching when that code changes.
"""

from collections.abc import Mapping
from typing import Final

#: Why each mutant needs no test, by its id.
HARMLESS: Final[Mapping[str, str]] = {
    # election.py: the last rank is 2**63 - 2 instead of 2**63 - 1
    "87b27bdf": "Both are above the rank of any request, and ranks affect only who goes first.",
    # vote_copier.py: a vote's overhead counts as 48 bytes instead of 32
    "02859c09": "The size is an estimate for the send queue, and does not change the page.",
    # take.py: the backoff triples instead of doubling
    "0dbc6b33": "The pause keeps its limit of 0.1 s, and the deadline is still checked.",
    # erasure_orders.py: without an order, the tenants' cutoff is 0 instead of -1
    "7bf42caf": "At most, a record from the start of 1970 takes the slow path of the same merge.",
    # order_sync.py: two unsent orders are listed instead of one
    "a51bd1f1": "The caller only checks whether the list is empty.",
    # votes.py: a new replica's promise for all keys is 1 instead of 0
    "a8084069": "Promising more is safe, and real ballots follow the wall clock.",
    # erasure_filter.py: a placeholder is 1 instead of 0
    "12b27f32": "The value is discarded.",
    # order_execution.py: a running rewrite reports no rewritten bytes
    "2d71f7b3": "No decision uses the figure, and the confirmation has the true count.",
    # order_execution.py: an order waits for the newest pending rewrite instead of its own
    "d96363c2": (
        "That rewrite includes the earlier ones. The confirmation is true, but may come later and "
        "count fewer bytes."
    ),
    # verdict.py: the reading of a job's statuses stops at a search that stored no order
    "a85511d2": "Such a job is never polled.",
}
