"""Describes logins against failing servers, which ``load.py`` and ``load.mjs`` then play."""

import msgspec

from docservice.client.errors import CATALOGUE

A, B = ([f"http://{region}{number}" for number in (1, 2, 3)] for region in "ab")
TIME = "2026-01-01T00:00:00.000Z"
#: A valid response to a create and to a take.
SUCCESS = dict.fromkeys(("ticket", "handle", "home", "content"), "x")
SUCCESS |= {"created_at": TIME, "expires_at": TIME}
_BODIES = {"hang": None, "success": SUCCESS, "reset": {"status": 0}, "404 page": {"status": 404}}


def fault(urls, code, from_s=1, until_s=999, share=1, **fields):
    """Return a fault. It may get the further keys ``path``, ``delay_s`` and ``headers``.

    With the key ``queues``, a server spends ``delay_s`` on one request after the other. With
    ``pauses``, it responds to all requests once the fault has ended.
    """
    body = _BODIES[code] if code in _BODIES else msgspec.to_builtins(CATALOGUE[code]) | fields
    return {"urls": urls, "body": body, "from_s": from_s, "until_s": until_s, "share": share}


def steady(rate, seconds, from_s=0):
    return [from_s + number / rate for number in range(int(rate * seconds))]


def scenario(starts_s, *faults, regions=None, takes=True, headers=None, deadline_s=10, **options):
    """With ``headers``, the servers send these and their region, and so can get hedges.

    The option ``subjects`` is passed to each create.
    """
    regions = regions or {"a": A, "b": B}
    by_server = {
        url: {"Stele-Region": region} | headers
        for region, urls in regions.items()
        for url in urls
        if headers is not None
    }
    fields = {"regions": regions, "takes": takes, "success": SUCCESS, "headers": by_server}
    return fields | {"starts_s": starts_s, "faults": faults, "deadline_s": deadline_s} | options
