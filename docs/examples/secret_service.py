"""A one-time-secret service. Run it with ``uvicorn --factory secret_service:service``."""

import secrets
from typing import Annotated

import stele
from fastapi import Body, FastAPI
from fastapi.responses import PlainTextResponse

MAY_BE_LOST = "This secret may be lost. Ask for a new one."


def service(url: str = "http://127.0.0.1:8080") -> FastAPI:
    app, store = FastAPI(), stele.Client(url)

    @app.post("/", status_code=201, response_class=PlainTextResponse)
    def share(secret: Annotated[str, Body(media_type="text/plain")]) -> str:
        # The link is the only credential, so it has more random bits than a document id.
        key = secrets.token_urlsafe(32)
        store.create(secret, key=key, ttl_seconds=86_400)
        return f"/{key}"

    # Not GET, or a link preview would use up the secret.
    @app.post("/{key}")
    def reveal(key: str) -> PlainTextResponse:
        try:
            return PlainTextResponse(store.take(key=key).data)
        except (stele.Deleted, stele.NotFound) as error:
            if isinstance(error, stele.Deleted) and error.outcome == "applied":
                # A proxy has resent the take, and dropped the first response.
                return PlainTextResponse(MAY_BE_LOST, 504)
            return PlainTextResponse("This secret was already read, or has expired.", 410)
        except stele.TakeOutcomeUnknown:
            return PlainTextResponse(MAY_BE_LOST, 504)

    return app
