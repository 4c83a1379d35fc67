"""A pastebin that stores each text for a day, under a name chosen by the user.

Install FastAPI and uvicorn, and run it with ``uvicorn --factory paste:service``.
"""

from typing import Annotated

import stele
from fastapi import Body, FastAPI
from fastapi.responses import PlainTextResponse

Text = Annotated[str, Body(media_type="text/plain")]


def service(url: str = "http://127.0.0.1:8080") -> FastAPI:
    app, pastes = FastAPI(), stele.Client(url)

    @app.put("/{name}", status_code=201)
    def write(name: str, text: Text) -> stele.CreatedDocument:
        return pastes.create(text, key=name, ttl_seconds=86_400)

    @app.get("/{name}", response_class=PlainTextResponse)
    def read(name: str) -> str:
        return pastes.get(key=name).content

    @app.get("/{name}/details")
    def details(name: str) -> stele.Document:
        return pastes.get(key=name)

    @app.delete("/{name}", status_code=204)
    def remove(name: str) -> None:
        pastes.delete(key=name, if_match="*")

    @app.exception_handler(stele.ProblemError)
    def report(_: object, error: stele.ProblemError) -> PlainTextResponse:
        return PlainTextResponse(str(error), error.problem.status)

    return app
