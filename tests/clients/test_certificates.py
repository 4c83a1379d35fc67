"""Every program that verifies a server's certificate reports the true reason for a failure."""

import asyncio
import ssl
import time
from contextlib import asynccontextmanager, closing

import aiohttp
import boto3
import pytest
import stele
import structlog
from botocore.config import Config
from botocore.exceptions import SSLError

from cluster.backup.storage.s3_advice import advice_for_exception
from docservice.http import providerkeys
from kvnode.security.authority import new_certificate_authority
from kvnode.topology.settings import AuthSettings
from tests.clients.drivers import JavaScriptDriver, failure

DAY_S = 86_400
CLUSTER_ID = "0" * 32
#: The age of the server's certificate in days, its address, and whether its CA is trusted.
CASES = {
    "has expired": (821, "127.0.0.1", True),
    "is not valid yet": (-30, "127.0.0.1", True),
    "is for another host": (0, "127.0.0.2", True),
    "is from an unknown authority": (0, "127.0.0.1", False),
}


@asynccontextmanager
async def failing_server(directory, problem):
    """Yield a server's URL, and the file of the CA that its clients trust."""
    age_days, host, is_trusted = CASES[problem]
    now_s = time.time()
    own, other = (
        new_certificate_authority(CLUSTER_ID, name, now_s=now_s - 900 * DAY_S) for name in "ab"
    )
    issued = own.issue_credentials("node", CLUSTER_ID, "server", now_s=now_s - age_days * DAY_S)
    (directory / "server.pem").write_text(issued.key + issued.certificate)
    (directory / "ca.pem").write_text((own if is_trusted else other).certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.pem")
    async with await asyncio.start_server(lambda _, w: w.close(), host, 0, ssl=context) as server:
        yield f"https://{host}:{server.sockets[0].getsockname()[1]}", directory / "ca.pem"


@pytest.mark.parametrize("problem", CASES)
async def test_identity_provider(tmp_path, monkeypatch, problem):
    log = structlog.wrap_logger(structlog.ReturnLogger())
    monkeypatch.setattr(providerkeys, "FIRST_FETCH_TIMEOUT_S", 60)
    async with failing_server(tmp_path, problem) as (url, ca):

        async def fetch():
            async with aiohttp.ClientSession() as session:
                await session.get(url, ssl=ssl.create_default_context(cafile=ca))

        settings = AuthSettings(jwks=url, issuer="i", audience="a")
        async with providerkeys.open_identity_provider(settings, tmp_path, log, fetch=fetch) as it:
            assert problem in it.fetch_error
            assert ("SSL_CERT_FILE" in it.fetch_error) == ("authority" in problem)


@pytest.mark.slow
@pytest.mark.parametrize("problem", CASES)
async def test_backup_storage(tmp_path, problem):
    async with failing_server(tmp_path, problem) as (url, ca):
        config = Config(retries={"total_max_attempts": 1}, proxies={})
        session = boto3.Session("id", "secret", region_name="us-east-1")
        client = session.client("s3", endpoint_url=url, verify=str(ca), config=config)
        with pytest.raises(SSLError) as raised:
            await asyncio.to_thread(client.list_buckets)
    advice = advice_for_exception(raised.value)
    assert problem in advice
    assert ("AWS_CA_BUNDLE" in advice) == ("authority" in problem)


@pytest.mark.parametrize("problem", CASES)
async def test_python_clients(tmp_path, problem):
    async with failing_server(tmp_path, problem) as (url, ca):
        with stele.Client(url, ca=ca) as blocking:
            async with stele.AsyncClient(url, ca=ca) as client:
                for call in client.get(key="k"), asyncio.to_thread(blocking.get, key="k"):
                    with pytest.raises(stele.Untrusted, match=problem) as raised:
                        await call
                    assert ("ca=" in str(raised.value)) == ("authority" in problem)


@pytest.mark.slow
@pytest.mark.needs("node")
@pytest.mark.parametrize(
    ("problem", "remedy"),
    [*zip(CASES, ("renew it", "the one that issued", "host name", "NODE_EXTRA_CA"), strict=True)],
)
async def test_javascript_client(tmp_path, monkeypatch, problem, remedy):
    async with failing_server(tmp_path, problem) as (url, ca):
        monkeypatch.setenv("NODE_EXTRA_CA_CERTS", str(ca))
        with closing(JavaScriptDriver()) as node:
            node.connect(url)
            error = await asyncio.to_thread(node.take, {"key": "k"})
    assert (failure(error), remedy in error.message) == (("untrusted", "not_applied"), True)
