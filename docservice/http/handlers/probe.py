"""Serves GET /probe, by which a client finds a healthy server before a write that it cannot hedge.

A server without a majority responds late, so that the probe's hedge wins. It returns no error,
because that would send the clients of a lone survivor away, although it can serve some requests.
"""

from typing import Final

from docservice.http.handlers.call import ApiContext
from docservice.http.wire.replies import Reply

#: A client sends the last hedge of a probe before this time.
_WAIT_S_MAX: Final = 0.75


async def respond(api: ApiContext, timeout_s: float) -> Reply:
    service = api.service
    if service.majority is not None:
        await service.majority.wait(min(timeout_s, _WAIT_S_MAX))
    allows_takes = service.documents.secrets.allows_hedged_takes
    return api.replies.no_content("Stele-Hedging: takes\r\n" if allows_takes else "")
