"""A client that sends its entire body before it reads gets its 413 through the load balancer."""

from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from tests.support.clusters import QUICK, Cluster

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.needs("envoy"),
]


def test_upload_that_exceeds_all_socket_buffers_gets_413(tmp_path):
    body = bytes(40_000_000)
    with closing(Cluster(tmp_path, nodes=1, config=QUICK, edge=True)) as cluster:
        cluster.up()
        for sent in (body, [body]):  # with Content-Length, and chunked
            with closing(HTTPConnection(urlsplit(cluster.edge_url).netloc, timeout=30)) as client:
                client.request("PUT", "/objects/large", sent)
                with client.getresponse() as response:
                    assert response.status == 413
