"""The differences from a release that are intended.

Only the correction of a wrong result belongs here. Each pattern matches the start of a line of
``differences.compare``, with the wildcards of fnmatch, and must match at least one.
"""

#: By release: each pattern, and its reason.
ACCEPTED = {
    "89b40ba6": {
        "get of nothing under fake timers, *: failed with no-response, and fails with not-found": (
            "A response that has arrived wins over a timeout that is due at the same time."
        ),
    },
    "4734d9cc": {
        "create with *: outcome.result.replayed was True,": "The client had met its own hedge.",
        "* under fake timers, *: failed with no end,": "The call outlasted its deadline.",
        "get of nothing *: failed with *, and fails with [Nn]ot*[Ff]ound": (
            "The client lost the response under gevent, fake timers or a stub of fetch."
        ),
    },
}
