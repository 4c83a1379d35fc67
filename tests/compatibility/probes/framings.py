"""Probes of the HTTP API and the Redis port, with the ways in which tools send a request."""

import json
import re
import socket
import subprocess
import time
from functools import partial

from tests.compatibility.probes.outcomes import (
    CONTENT,
    PATIENCE_S,
    attempt,
    failure,
    has_failed,
    new_key,
    patient_client,
    shape,
)

#: Each request line, and its body. {id} and {key} name a live document.
HTTP_REQUESTS = {
    "POST /documents": json.dumps({"content": CONTENT}),
    "GET /documents/{id}": "",
    "DELETE /documents/{id}": "",
    "DELETE /documents?key={key}": "",
    "DELETE /objects/{key}": "",
    "POST /documents/{id}/take": "",
    "PUT /objects/new-{key}": CONTENT,
}
#: Each dialect is the version of HTTP, and further header lines.
HTTP_DIALECTS = {
    "HTTP/1.1": ("1.1", ""),
    "HTTP/1.0": ("1.0", ""),
    "Expect": ("1.1", "Expect: 100-continue\r\n"),
}
REDIS_COMMANDS = ("GET {key}", "SET new-{key} x EX 60", "DEL {key}", "GETDEL {key}")
_REDIS_PORT_OFFSET = 5
#: A node that is slow to see a half-closed request asks for it again. A break does so every time.
_ATTEMPTS_MAX = 20
_NOT_APPLIED = (503, "-TRYAGAIN")
_LATE_SENDER = "nc -N after 0.4 s"
_TAKES = ("POST /documents/{id}/take", "GETDEL {key}")


def _send_by_socket(port, data, *, half_closes):
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
        # With MSG_MORE, the end of the stream arrives together with the request.
        connection.sendall(data, socket.MSG_MORE * half_closes)
        if half_closes:
            connection.shutdown(socket.SHUT_WR)
        return connection.makefile("rb").read()


def _send_by_netcat(port, data, *, delay_s):
    """Do what ``producer | nc -N`` does, with a producer that starts after a delay."""
    command, pipe = ["nc", "-N", "127.0.0.1", str(port)], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as netcat:
        time.sleep(delay_s)
        return netcat.communicate(data, PATIENCE_S)[0]


SENDERS = {
    "socket": partial(_send_by_socket, half_closes=False),
    "half-closed socket": partial(_send_by_socket, half_closes=True),
    "nc -N": partial(_send_by_netcat, delay_s=0),
    _LATE_SENDER: partial(_send_by_netcat, delay_s=0.4),
}


def record(url, port):
    with patient_client(url) as client:
        for sender, send in SENDERS.items():
            for line, body in HTTP_REQUESTS.items():
                for dialect in HTTP_DIALECTS if sender == "socket" else ["HTTP/1.1"]:
                    request = partial(_http, partial(send, port), line, body, dialect)
                    probe = _probe_for(line, sender)
                    yield f"{line} by {sender}, {dialect}", attempt(probe, client, request)
            for command in REDIS_COMMANDS:
                request = partial(_redis, partial(send, port + _REDIS_PORT_OFFSET), command)
                probe = _probe_for(command, sender)
                yield f"Redis {command} by {sender}", attempt(probe, client, request)


def _probe_for(line, sender):
    return _probe_late_take if sender == _LATE_SENDER and line in _TAKES else _probe


def _probe_late_take(client, request):
    """Such a take races with the half-close, so it may be rejected. The document must then stay."""
    created = client.put(CONTENT, key=(key := new_key()))
    outcome = request(id=created.id, key=key)
    if has_failed(outcome) and not _is_not_applied(outcome):
        return outcome
    is_still_there = not has_failed(attempt(client.get, created.id))
    return {"stays_only_if_rejected": is_still_there == has_failed(outcome)}


def _is_not_applied(outcome):
    return any(kind in outcome.values() for kind in _NOT_APPLIED)


def _probe(client, request):
    for _ in range(_ATTEMPTS_MAX):
        created = client.put(CONTENT, key=(key := new_key()))
        outcome = request(id=created.id, key=key)
        if not has_failed(outcome):
            return outcome | {"is_still_there": not has_failed(attempt(client.get, created.id))}
        if not _is_not_applied(outcome):
            break
    return outcome


def _http(send, line, body, dialect, **names):
    version, headers = HTTP_DIALECTS[dialect]
    request = (
        f"{line.format(**names)} HTTP/{version}\r\nHost: stele\r\n{headers}Connection: close\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    )
    response = send(request.encode()).decode().split("100 Continue\r\n\r\n")[-1]
    head, _, content = response.partition("\r\n\r\n")
    if (status := int(head.split()[1])) >= 400:
        return failure(status, content)
    return {
        "status": status,
        "headers": dict.fromkeys(re.findall(r"(?m)^([\w-]+):", head.lower())),
        "body": shape(json.loads(content or "null")),
    }


def _redis(send, command, **names):
    response = send(f"{command.format(**names)}\r\nQUIT\r\n".encode()).decode()
    if response.startswith("-"):
        return failure(response.split()[0], response)
    return {"response": response}
