"""Three Vault servers with integrated (Raft) storage, which keep login codes by response wrapping.

Vault always uses TLS between its servers and always checks a token, so it is measured only with
TLS. It has no audit device, as Stele has no access log by default.
"""

import asyncio
import shutil
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from scripts.bench.load import Endpoint, LoadError, fetch
from scripts.bench.peers.hosting import (
    CA_FILE,
    CERTIFICATE_FILE,
    COPIES,
    HOST,
    KEY_FILE,
    Host,
    Store,
)
from scripts.bench.requests import Request, http, json_body, succeeds
from scripts.bench.secrets.clients import CODE_TTL_S, CodeRecipe, code_of
from scripts.bench.servers import Servers
from scripts.stage.ports import free_ports

#: The whole environment. A user's VAULT_* variables could point the servers at a real cluster or
#: KMS. These keep Vault and its libraries from contacting anything but each other.
_ENVIRONMENT: Final = (
    "HOME=.",
    "CHECKPOINT_DISABLE=true",
    "OPTOUT_LICENSE_REPORTING=true",
    "OPTOUT_PRODUCT_USAGE_REPORTING=true",
    "AWS_EC2_METADATA_DISABLED=true",
    "DBUS_SESSION_BUS_ADDRESS=disabled:",
)
#: The multiplier 1 gives Raft the timings that Vault's manual recommends for production. The
#: default fails over five times as slowly. Autopilot's interval only shortens the start.
_CONFIG: Final = """\
disable_mlock = true
log_level = "warn"
api_addr = "https://{api}"
cluster_addr = "https://{cluster}"
storage "raft" {{
  path = "."
  performance_multiplier = 1
  autopilot_reconcile_interval = "3s"
}}
listener "tcp" {{
  address = "{api}"
  cluster_address = "{cluster}"
  tls_cert_file = "{certificate}"
  tls_key_file = "{key}"
}}
"""
_START_S_MAX: Final = 120.0
_POLL_S: Final = 0.5


def missing() -> str:
    if shutil.which("vault"):
        return ""
    return "Vault is not installed: `conda install -c conda-forge vault`"


async def start(host: Host) -> list[Store]:
    assert host.tls is not None
    program = "env", "-i", *_ENVIRONMENT, str(shutil.which("vault"))
    ports, pids = free_ports(2 * COPIES), []
    endpoints = [Endpoint(HOST, port, host.tls) for port in ports[:COPIES]]
    for port, cluster_port in zip(ports[:COPIES], ports[COPIES:], strict=True):
        directory = host.directory / f"vault-{port}"
        host.write_certificates(directory)
        addresses = {"api": f"{HOST}:{port}", "cluster": f"{HOST}:{cluster_port}"}
        config = _CONFIG.format(certificate=CERTIFICATE_FILE, key=KEY_FILE, **addresses)
        (directory / "vault.hcl").write_text(config, encoding="ascii")
        pids.append(host.run(directory.name, *program, "server", "-config=vault.hcl"))
    try:
        token = await _form_cluster(endpoints, (directory / CA_FILE).read_text("ascii"))
    except LoadError as error:
        logs = "".join(log.read_text() for log in host.directory.glob("vault-*/log"))
        raise LoadError(f"Vault did not start: {error}\n{logs}") from error

    def wrap(user: str) -> Request:
        ttl = f"X-Vault-Wrap-TTL: {CODE_TTL_S}"
        return _request("sys/wrapping/wrap", {"content": code_of(user)}, token, ttl)

    def unwrap(_user: str, wrapped: bytes) -> Request:
        # The wrapping token authenticates its own request, which saves Vault a second lookup.
        return _request("sys/wrapping/unwrap", {}, json_body(wrapped)["wrap_info"]["token"])

    async def find_leader() -> int:
        found = await _poll(endpoints[0], "sys/leader", lambda body: body["leader_address"])
        return ports.index(int(found["leader_address"].rpartition(":")[2]))

    codes = CodeRecipe(endpoints, wrap, unwrap, _is_gone, find_leader)
    version = (await _call(endpoints[0], "sys/seal-status"))["version"]
    return [Store(f"Vault {'.'.join(version.split('.')[:2])}", Servers(pids), {}, codes)]


async def _form_cluster(endpoints: Sequence[Endpoint], authority: str) -> str:
    """Initialise and unseal the servers, wait until all vote, and return an application's token."""
    first = endpoints[0]
    for endpoint in endpoints:
        await _poll(endpoint, "sys/seal-status")
    keys = await _call(first, "sys/init", {"secret_shares": 1, "secret_threshold": 1})
    root = keys["root_token"]
    leader = {"leader_api_addr": f"https://{HOST}:{first.port}", "leader_ca_cert": authority}
    for endpoint in endpoints:
        if endpoint != first:
            await _call(endpoint, "sys/storage/raft/join", leader)
        await _call(endpoint, "sys/unseal", {"key": keys["keys"][0]})
        await _poll(first, "sys/health")

    def all_vote(body: dict[str, Any]) -> bool:
        return [server["voter"] for server in body["data"]["config"]["servers"]] == [True] * COPIES

    await _poll(first, "sys/storage/raft/configuration", all_vote, root)
    created = await _call(first, "auth/token/create", {"policies": ["default"]}, root)
    return str(created["auth"]["client_token"])


def _is_gone(response: bytes) -> bool:
    return response[9:12] == b"400"


def _request(path: str, body: object, token: str, *headers: str) -> Request:
    method = "GET" if body is None else "POST"
    return Request(http(method, f"/v1/{path}", body, token=token, headers=headers), succeeds)


async def _call(
    endpoint: Endpoint, path: str, body: object = None, token: str = ""
) -> dict[str, Any]:
    return json_body(await fetch(endpoint, _request(path, body, token)))


async def _poll(
    endpoint: Endpoint,
    path: str,
    is_ready: Callable[[dict[str, Any]], object] = bool,
    token: str = "",
) -> dict[str, Any]:
    """Return the first response that is successful and ready. Raises LoadError."""
    deadline_s = time.monotonic() + _START_S_MAX
    while True:
        try:
            if is_ready(body := await _call(endpoint, path, token=token)):
                return body
            problem = f"{path} returned {body}."
        except LoadError as error:
            problem = str(error)
        if time.monotonic() > deadline_s:
            raise LoadError(problem)
        await asyncio.sleep(_POLL_S)
