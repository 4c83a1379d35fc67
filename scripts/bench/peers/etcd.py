"""A three-member etcd cluster, used through its JSON gateway. Every member serves clients."""

import shutil
from functools import partial

from scripts.bench.load import Endpoint
from scripts.bench.peers.hosting import (
    COPIES,
    HOST,
    Host,
    Store,
    wait_until_served,
    with_version,
)
from scripts.bench.requests import Request, http, is_text, succeeds
from scripts.bench.servers import Servers, Work
from scripts.stage.ports import free_ports


def missing() -> str:
    return "" if shutil.which("etcd") else "etcd is not installed: `apt install etcd-server`"


async def start(host: Host) -> list[Store]:
    ports = free_ports(2 * COPIES)
    endpoints = [Endpoint(HOST, port) for port in ports[:COPIES]]
    urls = {f"etcd-{port}": f"http://{HOST}:{port}" for port in ports[COPIES:]}
    initial_cluster = ",".join(f"{name}={url}" for name, url in urls.items())
    pids = []
    for (name, url), endpoint in zip(urls.items(), endpoints, strict=True):
        client = f"http://{HOST}:{endpoint.port}"
        command = f"""etcd --name {name} --data-dir data --log-outputs stderr
            --listen-peer-urls {url} --initial-advertise-peer-urls {url}
            --listen-client-urls {client} --advertise-client-urls {client}
            --initial-cluster {initial_cluster} --initial-cluster-state new"""
        pids.append(host.run(name, *command.split()))
    for endpoint in endpoints:
        # A member is healthy when it knows a leader.
        await wait_until_served(endpoint, Request(http("GET", "/health"), succeeds))
    await host.fill(endpoints, _put)
    works = {
        "read-1": Work(endpoints, host.on_loaded(partial(_get, serializable=True))),
        "read-2": Work(endpoints, host.on_loaded(partial(_get, serializable=False))),
        "create-2": Work(endpoints, host.puts(_put, "create")),
        "keyed-2": Work(endpoints, host.puts(_put, "keyed")),
        "delete-2": Work(endpoints, host.on_loaded(_delete)),
    }
    return [Store(with_version("etcd", "etcd"), Servers(pids), works)]


# Keys and values are bytes, which the JSON encoder writes as base64.


def _put(key: str, text: str) -> Request:
    fields = {"key": key.encode(), "value": text.encode()}
    return Request(http("POST", "/v3/kv/put", fields), succeeds)


def _get(key: str, *, serializable: bool) -> Request:
    fields = {"key": key.encode(), "serializable": serializable}
    return Request(http("POST", "/v3/kv/range", fields), is_text)


def _delete(key: str) -> Request:
    return Request(http("POST", "/v3/kv/deleterange", {"key": key.encode()}), succeeds)
