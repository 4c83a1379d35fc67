"""No error of a listener or of the Python client repeats a credential in the wrong place."""

import traceback

import pytest

from docservice.client import Client, InvalidId
from tests.redis.support import serving

SECRET_PART = "Q7ZK4M9XW2PL"
pytestmark = pytest.mark.parametrize(
    "credential", [prefix + 5 * SECRET_PART for prefix in ("stele_t_", "eyJ", "AGE-SECRET-KEY-1")]
)


async def test_listeners_do_not_repeat_it(credential):
    async with serving() as served:
        for target in ("/documents/", "/secrets/", "/documents?key=k&", "/documents?key=k&r="):
            response = await served.http.call("GET", target + credential)
            assert response.status in {400, 404}
            assert SECRET_PART not in response.body.decode()
        for words in ([credential], ["SET", "k", "v", credential]):
            reply = await served.call(*words)
            assert reply.startswith(b"-ERR")
            assert SECRET_PART not in reply.decode()


def test_client_does_not_repeat_it(credential):
    url = "https://127.0.0.1:1"
    with Client(url) as client:
        for mistake in (Client, lambda ca: Client(url, ca=ca), client.get):
            with pytest.raises((ValueError, InvalidId)) as caught:
                mistake(credential)
            assert SECRET_PART not in "".join(traceback.format_exception(caught.value))
