"""A one-time-secret service. Run it with ``uvicorn --factory secret_service:service``.

A link has the secret's ticket, so also pass ``--no-access-log``.
"""

from typing import Annotated

import stele
from fastapi import Body, FastAPI
from fastapi.responses import PlainTextResponse


def service(url: str = "http://127.0.0.1:8080") -> FastAPI:
    app, store = FastAPI(), stele.Client(url)

    @app.post("/", status_code=201, response_class=PlainTextResponse)
    def share(secret: Annotated[str, Body(media_type="text/plain")]) -> str:
        return "/" + store.secrets.create(secret, purpose="share", ttl_seconds=86_400).ticket

    # Not GET, or a link preview would use up the secret.
    @app.post("/{ticket}")
    def reveal(ticket: str) -> PlainTextResponse:
        try:
            return PlainTextResponse(store.secrets.take(ticket, purpose="share").data)
        except stele.Deleted, stele.InvalidTicket:
            return PlainTextResponse("This secret was already read, or has expired.", 410)
        except stele.TakeOutcomeUnknown:
            return PlainTextResponse("This secret may be lost. Ask for a new one.", 504)
        except stele.Unavailable:
            return PlainTextResponse("This secret cannot be read now. Try again later.", 503)

    return app
