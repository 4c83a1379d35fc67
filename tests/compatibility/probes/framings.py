"""Probes of the HTTP API and the Redis port, with the ways in which tools send a request."""

import json
import re
import socket
from functools import partial

from tests.compatibility.probes.outcomes import (
    CONTENT,
    FAILURE,
    PATIENCE_S,
    attempt,
    failure,
    has_failed,
    new_key,
    patient_client,
    shape,
)

#: Each request line, and its body. {id} and {key} name a live document, whose subject is its key.
HTTP_REQUESTS = {
    "POST /documents": '{"content": "text", "ttl_seconds": 60}',
    "POST /documents?consistency=quorum": '{"content": "/9j/", "encoding": "base64"}',
    "POST /documents/_bulk": '{"operations": [{"op": "get", "id": "{id}"}]}',
    "GET /documents/{id}": "",
    "HEAD /documents/{id}": "",
    "GET /documents?key={key}": "",
    "GET /documents?key=new-{key}": "",
    "DELETE /documents/{id}": "",
    "DELETE /documents/{id}?erase=true": "",
    "DELETE /documents?key={key}": "",
    "POST /documents/{id}/take": "",
    "PUT /objects/new-{key}": '"text"',
    "PUT /objects/{key}": '"other text"',
    "DELETE /objects/{key}": "",
    "POST /secrets": '{"content": "text", "purpose": "login", "ttl_seconds": 60}',
    "POST /secrets/take": '{"ticket": "forged", "purpose": "login"}',
    "POST /subjects/documents": '{"subject": "{key}"}',
}
REDIS_COMMANDS = ("GET {key}", "SET new-{key} x EX 60", "DEL {key}", "GETDEL {key}")
_REDIS_PORT_OFFSET = 5
#: A node that is slow to see a half-closed request asks for it again. A break does so every time.
_ATTEMPTS_MAX = 20
_NOT_APPLIED = ("503", "-TRYAGAIN")
#: The headers that carry a result. Others may come and go.
_RESULT_HEADERS = {
    *("content-type", "content-location", "location", "etag", "cache-control"),
    *("stele-acks", "stele-session", "stele-receipt"),
}


def _send_by_socket(port, data, *, half_closes):
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
        # With MSG_MORE, the end of the stream arrives together with the request.
        connection.sendall(data, socket.MSG_MORE * half_closes)
        if half_closes:
            connection.shutdown(socket.SHUT_WR)
        return connection.makefile("rb").read()


def record(url, port):
    with patient_client(url) as client:
        # `nc -N` half-closes its connection.
        for sender, half_closes in {"socket": False, "half-closed socket": True}.items():
            send = partial(_send_by_socket, half_closes=half_closes)
            for line, body in HTTP_REQUESTS.items():
                request = partial(_http, partial(send, port), line, body)
                yield f"{line} by {sender}", attempt(_probe, client, request)
            for command in REDIS_COMMANDS:
                request = partial(_redis, partial(send, port + _REDIS_PORT_OFFSET), command)
                yield f"Redis {command} by {sender}", attempt(_probe, client, request)


def _is_not_applied(outcome):
    return outcome[FAILURE].startswith(_NOT_APPLIED)


def _probe(client, request):
    for _ in range(_ATTEMPTS_MAX):
        created = client.put(CONTENT, key=(key := new_key()), subjects=[key])
        outcome = request(id=created.id, key=key)
        if not has_failed(outcome):
            return outcome | {"is_still_there": not has_failed(attempt(client.get, created.id))}
        if not _is_not_applied(outcome):
            break
    return outcome


def _http(send, line, body, **names):
    line, body = (re.sub(r"{(id|key)}", lambda name: names[name[1]], text) for text in (line, body))
    request = (
        f"{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    )
    head, _, content = send(request.encode()).decode().partition("\r\n\r\n")
    status, fields = int(head.split()[1]), json.loads(content or "null")
    if status >= 400:
        return failure(f"{status} {fields and fields['code']}", content)
    headers = _RESULT_HEADERS.intersection(re.findall(r"(?m)^([\w-]+):", head.lower()))
    return {"status": status, "headers": dict.fromkeys(headers), "body": shape(fields)}


def _redis(send, command, **names):
    response = send(f"{command.format(**names)}\r\nQUIT\r\n".encode()).decode()
    if response.startswith("-"):
        return failure(response.split()[0], response)
    return {"response": response}
